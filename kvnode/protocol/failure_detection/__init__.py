"""Phi-accrual failure detection, confirmed by indirect probes (docs/protocols/failure_detection.md)."""

from kvnode.protocol.failure_detection.actions import Transition
from kvnode.protocol.failure_detection.detector import FailureDetector
from kvnode.protocol.failure_detection.settings import FailureDetectionSettings

__all__ = ["FailureDetectionSettings", "FailureDetector", "Transition"]
