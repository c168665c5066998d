// The usual calls of npm's etcd3. Usage: node etcd_npm.js ADDRESS CASE KEY
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { Etcd3, EtcdLeaseInvalidError, EtcdLockFailedError } = require("etcd3");

const [address, name, key] = process.argv.slice(2);
const client = new Etcd3({ hosts: address });

const cases = {
  async kv() {
    const space = client.namespace(key);
    await space.put("b").value("1");
    await space.put("a").value("2");
    assert.deepEqual(await space.getAll().sort("Create", "Ascend").limit(1).strings(), { b: "1" });
    const increment = () => space.stm().transact(async (tx) => tx.put("a").value((await tx.get("a").number()) + 1));
    await Promise.all([increment(), increment()]);
    assert.equal(await space.get("a").number(), 4);
    assert.equal((await space.delete().all()).deleted, "2");
  },

  async watch() {
    const watcher = await client.watch().prefix(key).withPreviousKV().create();
    const [[put]] = await Promise.all([once(watcher, "put"), client.put(key).value("1")]);
    assert.equal(put.value.toString(), "1");
    const [[, previous]] = await Promise.all([once(watcher, "delete"), client.delete().key(key)]);
    assert.equal(previous.value.toString(), "1");
    await watcher.cancel();
  },

  async lease() {
    const lease = client.lease(60);
    const id = await lease.grant();
    await lease.put(key).value("1");
    assert.equal((await lease.keepaliveOnce()).TTL, "60");
    await lease.revoke();
    assert.equal(await client.get(key).string(), null);
    await assert.rejects(client.put(key).lease(id).exec(), EtcdLeaseInvalidError);
  },

  async lock() {
    await client.lock(key).do(() => assert.rejects(client.lock(key).acquire(), EtcdLockFailedError));
    assert.equal(await client.lock(key).do(() => "free again"), "free again");
  },

  async election() {
    const election = client.election(key);
    const leader = async () => {
      const observer = await election.observe();
      const value = observer.leader();
      await observer.cancel();
      return value;
    };
    const first = election.campaign("1");
    await first.wait();
    const second = election.campaign("2");
    assert.equal(await leader(), "1");
    await Promise.all([second.wait(), first.resign()]);
    assert.equal(await leader(), "2");
    await second.resign();
  },

  async cluster() {
    const { members } = await client.cluster.memberList({});
    assert.equal(members[0].ID, (await client.maintenance.status()).leader);
  },
};

// A case that waits for nothing must not pass.
process.exitCode = 1;
cases[name]().then(() => process.exit(0));
