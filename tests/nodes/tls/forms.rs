//! Certificates and keys in the forms that common tools create. `fixtures/generate.sh` describes the files.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{Pki, assert_exit};
use crate::processes::skip::skip;
use crate::processes::{Cluster, Exit, KVCTL, KVSERVER, die_with_parent_flag, free_port};

/// A directory with the fixtures, and `trusted.pem` with their CAs.
fn fixtures() -> Pki {
    let (pki, from) = (Pki::new(), Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/nodes/tls/fixtures"));
    for file in fs::read_dir(&from).expect("the fixtures").flatten() {
        fs::copy(file.path(), pki.dir.path().join(file.file_name())).expect("writable");
    }
    let read = |name| fs::read_to_string(from.join(name)).expect("a fixture");
    pki.write("trusted.pem", &["ca.pem", "short-ca.pem", "self-signed.pem"].map(read).concat());
    pki
}

/// The flags for clients (`--`) or peers (`--peer-`).
fn node_flags(prefix: &str, cert: &str, key: &str) -> String {
    format!(" {prefix}cert-file {cert} {prefix}key-file {key} {prefix}trusted-ca-file trusted.pem")
}

async fn kvctl(pki: &Pki, cluster: &Cluster, file: &str, command: &str) -> Exit {
    let address = &cluster.node(1).address;
    pki.run(
        KVCTL,
        &format!("--endpoints {address} --cacert trusted.pem --cert {file} --key {file} {command}"),
    )
    .await
}

#[tokio::test]
async fn forms_that_etcd_accepts_work_for_clients_servers_and_peers() {
    let pki = fixtures();
    for form in ["self-signed", "p521", "sha512", "no-public-part", "rsa-label", "any-usage", "two-names"] {
        let file = format!("{form}.pem");
        let flags = node_flags("--", &file, &file) + &node_flags("--peer-", &file, &file);
        let cluster = pki.cluster(1, &(flags + " --client-cert-auth")).await;
        // Without a password, access control can only be turned on with a certificate of root.
        for command in ["user add root --no-password", "auth enable", "put a b"] {
            assert_exit(&kvctl(&pki, &cluster, &file, command).await, 0, "");
        }
    }
}

#[track_caller]
fn assert_explained(text: &str, cause: &str) {
    let has_debug_text =
        ["Error", "Unsupported", "Other(", "DnsName", "{"].iter().any(|part| text.contains(part));
    assert!(text.contains(cause) && text.contains("`openssl ") && !has_debug_text, "{cause:?}: {text}");
}

/// Runs the commands of a message on `CA.crt`, `CA.key` and `KEY`. They create `NEW.crt`.
fn run_commands(pki: &Pki, message: &str, key: &str) {
    for (from, to) in [("ca.pem", "CA.crt"), ("ca.pem", "CA.key"), (key, "KEY")] {
        fs::copy(pki.dir.path().join(from), pki.dir.path().join(to)).expect("writable");
    }
    for command in message.replace("ADDRESS", "127.0.0.1").split('`').skip(1).step_by(2) {
        let done = Command::new("sh").args(["-c", command]).current_dir(pki.dir.path()).output();
        assert!(done.as_ref().is_ok_and(|done| done.status.success()), "{command}: {done:?}");
    }
}

fn has_openssl_or_skip() -> bool {
    let version = Command::new("openssl").arg("version").output();
    let is_there = version.is_ok_and(|version| version.stdout.starts_with(b"OpenSSL 3"));
    if !is_there {
        skip("OpenSSL 3 is not installed");
    }
    is_there
}

#[tokio::test]
async fn a_refused_peer_certificate_is_explained_with_commands_that_fix_it() {
    let (pki, has_openssl) = (fixtures(), has_openssl_or_skip());
    for (form, cause) in [
        ("version-1", "is not X.509 version 3"),
        ("critical-policies", "critical extension that cannot be checked, such as certificatePolicies"),
        ("ca-flag", "is that of a CA"),
        ("sha1", "such as SHA-1"),
        ("server-only", "does not allow client authentication"),
        ("other-host", "its subjectAltName has [DNS:kv9, IP:10.0.0.9]"),
        ("short-key", "the key is not supported"),
        ("of-short-ca", "is signed by a CA whose RSA key has less than 2048 bits"),
    ] {
        let file = format!("{form}.pem");
        let node = format!("{} --id 1 --peers 127.0.0.1:{}", die_with_parent_flag(), free_port());
        let exit = pki.run(KVSERVER, &(node + &node_flags("--peer-", &file, &file))).await;
        exit.assert_error(2, &[&file]);
        assert_explained(&exit.output, cause);
        if has_openssl {
            run_commands(&pki, &exit.output, &file);
            pki.cluster(1, "--peer-cert-file NEW.crt --peer-key-file KEY --peer-trusted-ca-file CA.crt")
                .await;
        }
    }
}

#[tokio::test]
async fn both_sides_explain_a_form_that_cannot_be_verified() {
    let (pki, has_openssl) = (fixtures(), has_openssl_or_skip());
    let forms =
        [("version-1.pem", "is not X.509 version 3"), ("critical-policies.pem", "certificatePolicies")];
    for (file, cause) in forms {
        let cluster = pki.cluster(1, &node_flags("--", "plain.pem", "plain.pem")).await;
        let refused = kvctl(&pki, &cluster, file, "put a b").await;
        assert_exit(&refused, 3, file);
        assert_explained(&refused.output, cause);
        assert_explained(&cluster.node(1).process().wait_for_line("the client's certificate").await, cause);
        if has_openssl {
            run_commands(&pki, &refused.output, file);
            let flags =
                format!("--endpoints {} --cacert ca.pem --cert NEW.crt --key KEY", cluster.node(1).address);
            assert_exit(&pki.run(KVCTL, &format!("{flags} put a b")).await, 0, "");
        }
        drop(cluster);
        // A node presents such a certificate, because other clients can verify it.
        let cluster = pki.cluster(1, &node_flags("--", file, file)).await;
        assert_explained(
            &cluster.node(1).process().wait_for_line("will refuse the certificate").await,
            cause,
        );
        assert_explained(&kvctl(&pki, &cluster, "plain.pem", "get a").await.output, cause);
    }
}
