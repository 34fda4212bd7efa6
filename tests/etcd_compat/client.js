// Uses npm's etcd3 at the endpoints in the arguments. test_clients.py describes the dialogue.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createInterface } = require("node:readline");
const { Etcd3, GRPCUnavailableError } = require("etcd3");

const TTL_S = 30;

/** Adds 1 to the counter, and returns its value, or 0 if a node has failed during the transaction. */
async function increment(etcd) {
  try {
    return await etcd.stm().transact(async (transaction) => {
      const count = (await transaction.get("counter").number()) + 1;
      await transaction.put("counter").value(count);
      return count;
    });
  } catch (error) {
    assert.ok(error instanceof GRPCUnavailableError, error);
    return 0;
  }
}

async function main() {
  // The circuit breaker would reject calls for seconds after a node is back.
  const faultHandling = { host: () => require("cockatiel").noop };
  const etcd = new Etcd3({ hosts: process.argv.slice(2), faultHandling }).namespace("node/");
  const lock = await etcd.lock("lock").ttl(TTL_S).acquire();
  const election = etcd.election("election", TTL_S);
  const first = election.campaign("first");
  await once(first, "elected");
  let isElected = false;
  const elected = once(election.campaign("second"), "elected").then(() => (isElected = true));
  const watch = await etcd.watch().key("counter").create();
  let seen = 0;
  watch.on("put", (kv) => assert.equal(Number(kv.value), ++seen));

  for await (const _ of createInterface({ input: process.stdin })) {
    const count = await increment(etcd);
    while (seen < count) await once(watch, "put");
    console.log(count);
  }

  assert.equal(isElected, false);
  assert.equal(await etcd.get("lock").exists(), true);
  await lock.release();
  assert.equal(await etcd.get("lock").exists(), false);
  await first.resign();
  await elected;
  process.exit(0);
}

process.exitCode = 1; // Node also exits if nothing is left to wait for.
main();
