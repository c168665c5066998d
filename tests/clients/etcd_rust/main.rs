//! The usual calls of the crate `etcd-client`. Usage: `etcd-rust ADDRESS CASE KEY`.

use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, Error, EventType, GetOptions, LeaseTimeToLiveOptions,
    LockOptions, ProclaimOptions, PutOptions, ResignOptions, Txn, TxnOp, WatchOptions,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, address, case, key] = &arguments[..] else { panic!("usage: etcd-rust ADDRESS CASE KEY") };
    let client = Client::connect([address], None).await?;
    match case.as_str() {
        "kv" => kv(client, key).await,
        "watch" => watch(client, key).await,
        "lease" => lease(client, key).await,
        "lock" => lock(client, key).await,
        "election" => election(client, key).await,
        "cluster" => cluster(client).await,
        _ => panic!("unknown case {case}"),
    }
}

async fn kv(mut client: Client, key: &str) -> Result<(), Error> {
    let first = client.put(key, "1", None).await?.header().expect("a header").revision();
    let swap =
        Txn::new().when([Compare::value(key, CompareOp::Equal, "1")]).and_then([TxnOp::put(key, "2", None)]);
    assert!(client.txn(swap.clone()).await?.succeeded());
    assert!(!client.txn(swap).await?.succeeded());
    let at_first = Some(GetOptions::new().with_revision(first));
    assert_eq!(client.get(key, at_first.clone()).await?.kvs()[0].value(), b"1");
    client.compact(first + 1, None).await?;
    assert!(client.get(key, at_first).await.is_err_and(|error| error.to_string().contains("compacted")));
    let deleted = client.delete(key, Some(DeleteOptions::new().with_prefix().with_prev_key())).await?;
    assert_eq!(deleted.prev_kvs()[0].value(), b"2");
    Ok(())
}

async fn watch(mut client: Client, key: &str) -> Result<(), Error> {
    let mut stream = client.watch(key, Some(WatchOptions::new().with_prev_key())).await?;
    let created = stream.message().await?.expect("a response");
    assert!(created.created());
    client.put(key, "1", None).await?;
    assert_eq!(stream.message().await?.expect("a response").events()[0].event_type(), EventType::Put);
    client.delete(key, None).await?;
    let deleted = stream.message().await?.expect("a response");
    assert_eq!(deleted.events()[0].prev_kv().expect("it was requested").value(), b"1");
    stream.cancel(created.watch_id()).await?;
    assert!(stream.message().await?.expect("a response").canceled());
    Ok(())
}

async fn lease(mut client: Client, key: &str) -> Result<(), Error> {
    let id = client.lease_grant(60, None).await?.id();
    client.put(key, "1", Some(PutOptions::new().with_lease(id))).await?;
    let (mut keeper, mut renewals) = client.lease_keep_alive(id).await?;
    keeper.keep_alive().await?;
    assert_eq!(renewals.message().await?.expect("a response").ttl(), 60);
    let time = client.lease_time_to_live(id, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    assert_eq!(time.keys(), [key.as_bytes()]);
    assert!(client.leases().await?.leases().iter().any(|lease| lease.id() == id));
    client.lease_revoke(id).await?;
    assert_eq!(client.get(key, None).await?.count(), 0);
    Ok(())
}

async fn lock(mut client: Client, name: &str) -> Result<(), Error> {
    let id = client.lease_grant(60, None).await?.id();
    let held = client.lock(name, Some(LockOptions::new().with_lease(id))).await?;
    assert_eq!(held.key(), format!("{name}/{id:x}").as_bytes());
    let mut rival = client.clone();
    let (next, _) = tokio::try_join!(rival.lock(name, None), client.unlock(held.key()))?;
    assert_ne!(next.key(), held.key());
    client.unlock(next.key()).await.map(drop)
}

async fn election(mut client: Client, name: &str) -> Result<(), Error> {
    let id = client.lease_grant(60, None).await?.id();
    let leader = client.campaign(name, "1", id).await?.take_leader().expect("a leader key");
    let mut observed = client.observe(name).await?;
    assert_eq!(observed.message().await?.expect("a response").kv().expect("a leader").value(), b"1");
    client.proclaim("2", Some(ProclaimOptions::new().with_leader(leader.clone()))).await?;
    assert_eq!(observed.message().await?.expect("a response").kv().expect("a leader").value(), b"2");
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    assert!(client.leader(name).await.is_err_and(|error| error.to_string().contains("no leader")));
    Ok(())
}

async fn cluster(mut client: Client) -> Result<(), Error> {
    let status = client.status().await?;
    assert_eq!(client.member_list().await?.members()[0].id(), status.leader());
    let hash = client.hash_kv(0).await?;
    client.defragment().await?;
    assert_eq!(client.hash_kv(hash.header().expect("a header").revision()).await?.hash(), hash.hash());
    Ok(())
}
