//! `kvctl cert create`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::*;

const CREATE: &str = "cert create --dir certs";

/// The contents of all files below a directory.
fn files_below(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        match fs::read(&path) {
            Ok(bytes) => _ = files.insert(path, bytes),
            Err(_) => files.extend(files_below(&path)),
        }
    }
    files
}

#[tokio::test]
async fn certificates_of_several_calls_serve_one_cluster() {
    let pki = Pki::new();
    assert_exit(&pki.run(KVCTL, &format!("{CREATE} --node localhost,127.0.0.1")).await, 0, "created the CA");
    assert_exit(&pki.run(KVCTL, &format!("{CREATE} --client 007")).await, 0, "certs/007.crt");
    let cluster = pki.cluster(2, "--certs-dir certs/localhost").await;
    let address = &cluster.node(1).address;

    let client = "--cacert certs/ca.crt --cert certs/007.crt --key certs/007.key";
    assert_exit(&pki.run(KVCTL, &format!("{client} --endpoints {address} put a b")).await, 0, "ok");
    assert_exit(&pki.run("curl", &format!("-sS {client} https://{address}/version")).await, 0, "etcdserver");
    let without_certificate = format!("-sS --cacert certs/ca.crt https://{address}/version");
    assert_ne!(pki.run("curl", &without_certificate).await.code, Some(0));
    for (flags, reason) in [("=", "needs a value"), (" certs/localhost --key-file other", "other")] {
        assert_exit(&pki.run(KVSERVER, &format!("--dry-run --certs-dir{flags}")).await, 2, reason);
    }
    // Python's `ssl` verifies this strictly.
    let verify = "verify -x509_strict -CAfile certs/ca.crt -purpose";
    for (check, code) in [
        ("sslserver -verify_hostname localhost certs/localhost/node.crt", 0),
        ("sslclient certs/localhost/node.crt", 0),
        ("sslclient certs/007.crt", 0),
        ("sslserver certs/007.crt", 2),
    ] {
        assert_exit(&pki.run("openssl", &format!("{verify} {check}")).await, code, "");
    }
    for key in ["ca.key", "007.key", "localhost/node.key"] {
        let mode = fs::metadata(pki.dir.path().join("certs").join(key)).expect("a key").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{key}");
    }
}

#[tokio::test]
async fn a_refusal_writes_nothing_and_a_renewal_only_the_named_files() {
    let pki = Pki::new();
    assert_exit(&pki.run(KVCTL, &format!("{CREATE} --node a,0::1 --client root")).await, 0, "");
    let before = files_below(pki.dir.path());
    for (flags, reason) in [
        ("--client root", "--renew replaces it"),
        ("--node A,b", "--renew replaces it"),
        ("--node a,b --renew", "also names ::1"),
        ("--node b --node b,c", "written twice"),
        ("--node ca.key --renew", "written twice"),
        ("--node root.key --renew", "not a directory"),
        ("--node b:10001", "without a port"),
        ("--node ..", "not the name"),
        ("--node b,", "not the name"),
        ("--node 0.0.0.0", "not the name"),
        ("--node *.b", "wildcard"),
        ("--client ../b", "without slashes"),
        ("--client ca --renew", "reserved"),
        ("--client node", "reserved"),
        ("--client node2", "reserved"),
        ("--days 0", "not in 1..=3650"),
    ] {
        assert_exit(&pki.run(KVCTL, &format!("{CREATE} --node new {flags}")).await, 2, reason);
    }
    assert_exit(&pki.run(KVCTL, "cert create --dir certs/a --client b").await, 2, "ca.key");
    assert_exit(&pki.run(KVCTL, "cert create --dir typo --client root --renew").await, 2, "has no CA");
    assert_eq!(files_below(pki.dir.path()), before);

    assert_exit(&pki.run(KVCTL, &format!("{CREATE} --client root --renew")).await, 0, "");
    let mut changed = files_below(&pki.dir.path().join("certs"));
    changed.retain(|path, bytes| before.get(path) != Some(bytes));
    assert_eq!(
        Vec::from_iter(changed.into_keys()),
        ["certs/root.crt", "certs/root.key"].map(|it| pki.dir.path().join(it))
    );
    assert_exit(&pki.run(KVCTL, &format!("{CREATE} --node a,b,0::1 --renew")).await, 0, "");
}

#[tokio::test]
async fn a_ca_of_openssl_is_reused_if_its_certificates_would_work() {
    let pki = Pki::new();
    let new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout ca.key -out ca.crt";
    for (flags, code, text) in [
        ("-days 30 -subj /CN=kv-ca", 2, "the CA expires on"),
        ("-days 400 -subj /O=a/CN=kv-ca", 2, "not only a common name"),
        ("-days 400 -subj /CN=kv-ca -addext basicConstraints=CA:FALSE", 2, "not that of a CA"),
        ("-days 400 -subj /CN=kv-ca -addext keyUsage=keyCertSign", 0, "created client app"),
    ] {
        assert_exit(&pki.run("openssl", &format!("{new} {flags}")).await, 0, "");
        assert_exit(&pki.run(KVCTL, "cert create --dir . --client app").await, code, text);
    }
    assert_exit(&pki.run("openssl", "verify -x509_strict -CAfile ca.crt app.crt").await, 0, "OK");
}
