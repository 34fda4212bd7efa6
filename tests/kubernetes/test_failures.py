"""Tests a release with more than three nodes and cert-manager through the loss of pods and volumes."""

from __future__ import annotations

import re
from functools import partial

import pytest

from tests.kubernetes.cert_manager import issue_certificates
from tests.kubernetes.kubelet import Kubelet, Pod
from tests.kubernetes.workstation import Workstation, until

KVCTL = "kubectl exec deploy/kvnode-admin -- kvctl"


def running(kubelet: Kubelet, numbers: range) -> list[Pod]:
    """Return the pods of these nodes, or an empty list unless all of them are running."""
    pods = [kubelet.pod(f"kvnode-{number}") for number in numbers]
    found = [pod for pod in pods if pod is not None and not pod.stopping.is_set()]
    return found if len(found) == len(numbers) else []


def wait_for_reason(kubelet: Kubelet, numbers: range, text: str) -> None:
    """Wait until these nodes fail their readiness probes for a reason. Fail if one of them is ready."""

    def has_reason() -> bool:
        pods = running(kubelet, numbers)
        assert not any(pod.is_ready for pod in pods), "the empty nodes have bootstrapped a second cluster"
        return bool(pods) and all(text in pod.reason for pod in pods)

    until(has_reason, repr(text))


@pytest.mark.timeout(1200)
def test_cluster_survives_restart_of_all_pods_and_is_never_bootstrapped_twice(
    workstation: Workstation, kubelet: Kubelet
) -> None:
    # The notes say how to repair an installation whose pods have never become ready.
    install = "helm install kvnode deploy/helm/kvnode --set tls.mode=cert-manager,replicas=4"
    notes = workstation.run(f"{install},config.log.level=wrong")
    until(lambda: running(kubelet, range(4)), "the first pods")
    (uninstall,) = re.findall(r"helm .* uninstall .*", notes)
    workstation.run(f"{uninstall}; {install}")
    until(
        lambda: any("has no certificate yet" in pod.log for pod in running(kubelet, range(4))), "the advice"
    )
    kubelet.controllers.append(partial(issue_certificates, kubelet))
    workstation.run(f"kubectl rollout status statefulset/kvnode; {KVCTL} put greeting hello")

    # A pod from `kubectl scale` waits, and the upgrade that it asks for restarts no pod.
    workstation.run("kubectl scale statefulset kvnode --replicas 5")
    before = until(lambda: running(kubelet, range(5)), "the fifth pod")
    until(lambda: "run helm upgrade with --set replicas=5" in before[4].log, "the advice")
    workstation.run("helm upgrade kvnode deploy/helm/kvnode --reuse-values --set replicas=5 --wait")
    assert running(kubelet, range(5)) == before
    assert [pod.exit_codes for pod in before] == [[]] * 5

    # kubectl can miss the deletion of a pod that is created again at once, and would then wait forever.
    workstation.run("kubectl delete pods --selector app.kubernetes.io/component=node --wait=false")
    until(lambda: all(pod.has_ended for pod in before), "all pods to stop")
    until(lambda: sum(pod.is_ready for pod in running(kubelet, range(5))) == 5, "all pods to be ready")
    assert workstation.run(f"{KVCTL} get greeting --timeout 60") == "hello\n"

    # All bootstrap members lose their volumes while the other nodes are down.
    workstation.run(
        """
        kubectl scale statefulset kvnode --replicas 0
        kubectl delete pvc data-kvnode-0 data-kvnode-1 data-kvnode-2
        kubectl wait --for delete pod/kvnode-3 pod/kvnode-4 --timeout 200s
        kubectl scale statefulset kvnode --replicas 3
        """
    )
    wait_for_reason(kubelet, range(3), "but kvnode-3, kvnode-4 do not respond")
    workstation.run("kubectl scale statefulset kvnode --replicas 5")
    wait_for_reason(kubelet, range(3), "is a member with a different data directory")
