//! Encrypted objects and backups, key files, and the errors of wrong keys and of damage.

#![allow(deprecated, reason = "`age-keygen` creates X25519 keys by default")]

use std::fs;

use age::secrecy::ExposeSecret as _;
use age::x25519::Identity;
use distribkv_archive::encryption::{Encryptor, KEY_VARIABLE, Key, decrypt, is_encrypted};
use distribkv_archive::store::Store;

use super::s3_mock::{Action, S3Mock, URL};
use super::source::{Source, assert_exit};
use super::stores::{assert_error, content, download, run, upload};
use crate::processes::kvctl::Kvctl;
use crate::processes::{Process, new_dir};

/// The content of a key file, and its key.
pub fn new_key_file() -> (String, Identity) {
    let key = Identity::generate();
    (format!("# public key: {}\n{}\n", key.to_public(), key.to_string().expose_secret()), key)
}

fn key_of(text: &str) -> Option<Key> {
    Some(Key::parse(text).expect("a valid key file"))
}

fn encrypt(key: Option<&Key>, bytes: &[u8]) -> Vec<u8> {
    let mut encryptor = Encryptor::new(key);
    [encryptor.update(bytes).into_owned(), encryptor.finish()].concat()
}

#[test]
fn objects_are_age_files_and_plain_ones_stay_readable() {
    let (s3, dir, (text, identity)) = (S3Mock::start(), new_dir(), new_key_file());
    run(async {
        for plain in [Store::open(dir.path())?, s3.store()] {
            let store = plain.with_key(key_of(&text));
            for bytes in [0, 65_536, 65_537].map(content) {
                plain.put("plain", bytes.clone().into()).await?;
                store.put("put", bytes.clone().into()).await?;
                upload(&store, "uploaded", &bytes).await?;
                for path in ["plain", "put", "uploaded"] {
                    let stored = store.stat(path).await?.bytes;
                    assert_eq!(stored == bytes.len() as u64, path == "plain");
                    assert!(store.get(path, bytes.len() as u64).await? == bytes, "{path}");
                    assert!(store.read(path, 0..stored).finish().await? == bytes, "{path}");
                    assert!(download(&store, path).await? == bytes, "{path}");
                }
            }
        }
        // Only its encryption makes it longer than one part.
        let (store, long) = (s3.store().with_key(key_of(&text)), content(8 << 20));
        upload(&store, "long", &long).await?;
        assert!(download(&store, "long").await? == long);
        s3.on_request(|it| match it.headers.get("range") {
            Some(range) if !range.starts_with("bytes=0-") => Action::Fail(400, "NoDamage"),
            _ => Action::Serve,
        });
        assert_error(download(&store, "long").await, "Store", "NoDamage");
        Ok(())
    });
    let stored = s3.state().objects["prod/uploaded"].bytes.clone();
    assert!(age::decrypt(&identity, &stored).expect("an age file") == content(65_537));
}

#[test]
fn each_key_of_the_file_decrypts_and_no_other() {
    let (dir, [first, second, other]) = (new_dir(), [(); 3].map(|()| new_key_file()));
    run(async {
        let store = Store::open(dir.path())?;
        let public = second.1.to_public().to_string();
        store.with_key(key_of(&format!("{}\r\n{public}", first.0))).put("a", "a".into()).await?;
        for text in [first.0, other.0.clone() + &second.0] {
            assert_eq!(store.with_key(key_of(&text)).get("a", 1).await?, "a");
        }
        for (key, cause) in [
            (None, "--encryption-key-file"),
            (key_of(&other.0), "another key"),
            (key_of(&public), "only public"),
        ] {
            let store = store.with_key(key);
            assert_error(store.get("a", 1).await, "MissingKey", cause);
            assert_error(download(&store, "a").await, "MissingKey", cause);
        }
        Ok(())
    });
}

#[test]
fn every_changed_byte_and_every_truncation_is_found() {
    let key = key_of(&new_key_file().0);
    let read = |bytes: &[u8]| decrypt("file", key.as_ref(), bytes, std::io::sink());
    let stored = encrypt(key.as_ref(), b"secret");
    read(&stored).expect("it is whole");
    for position in 0..stored.len() {
        assert_error(read(&stored[..position]), "Object", "damaged");
        let mut changed = stored.clone();
        changed[position] ^= 1 << (position % 8);
        // Damage in the entry of a key cannot be told from another key.
        assert_error(read(&changed), if position < 120 { "" } else { "Object" }, "file");
    }
    let two_chunks = encrypt(key.as_ref(), &content(65_537));
    assert_error(read(&two_chunks[..two_chunks.len() - 17]), "Object", "truncated");
    let endless = format!("age-encryption.org/v1\n{}", "-> a\n\n".repeat(1 << 20));
    assert_error(read(endless.as_bytes()), "Object", "header");
}

#[test]
fn an_invalid_key_file_is_not_quoted() {
    let (dir, (text, identity)) = (new_dir(), new_key_file());
    let (path, secret) = (dir.path().join("key"), identity.to_string());
    let quantum = age::pq::Identity::generate().to_string();
    let refuse = |path: &std::path::Path, cause| {
        let error = Key::read(path).err().expect(cause);
        assert!(!error.to_string().contains(&secret.expose_secret()[20..40]), "{error}");
        assert_error::<()>(Err(error), "Settings", cause);
    };
    refuse(&path, "No such file");
    refuse(secret.expose_secret().as_ref(), "not the key itself");
    let mixed = text.clone() + quantum.expose_secret();
    for (text, cause) in [
        ("", "no key"),
        (&text[..text.len() - 2], "line 2"),
        (&text.repeat(33), "more than"),
        (&mixed, "mixes"),
    ] {
        fs::write(&path, text).expect("a file");
        refuse(&path, cause);
    }
    // The longest header that a key file can cause.
    let key = key_of(&format!("{}\n", quantum.expose_secret()).repeat(32));
    decrypt("file", key.as_ref(), &*encrypt(key.as_ref(), b"a"), std::io::sink()).expect("it is readable");
}

#[test]
fn a_public_key_encrypts_both_kinds_of_backup_at_every_target() {
    let (mut source, s3, (_, identity)) = (Source::start(1, "app"), S3Mock::start(), new_key_file());
    let revision = format!("ok revision={} ", source.write(5));
    fs::write(source.path("public"), identity.to_public().to_string()).expect("a file");
    let command = |line: &str| {
        let mut command = Kvctl(source.cluster.addresses().join(",")).command(line);
        command.envs(s3.variables()).env(KEY_VARIABLE, source.path("public"));
        command
    };
    let verify = |stored: &[u8]| {
        assert!(is_encrypted(stored));
        fs::write(source.path("plain"), age::decrypt(&identity, stored).expect("an age file"))
            .expect("a file");
        source.kvctl("archive verify plain", 0, "ok");
    };
    for (backup, summary) in [("backup", "ok bytes="), ("keyspace backup app", &revision)] {
        source.kvctl(&format!("{backup} file --encryption-key-file public"), 0, summary);
        source.kvctl(&format!("{backup} file --encryption-key-file missing"), 2, "key file missing");
        verify(&fs::read(source.path("file")).expect("the backup"));

        s3.on_request(|it| if it.kind == "PUT" { Action::Fail(503, "SlowDown") } else { Action::Serve });
        let process = Process::start(command(&format!("{backup} {URL}/")));
        source.wait_for(&process, "retrying");
        s3.on_request(|_| Action::Serve);
        let output = assert_exit(source.exit_of(process), 0, summary);
        let (name, object) = s3.state().objects.pop_first().expect("the backup");
        assert!(output.contains(&format!("writing s3://bucket/{name}")), "{output}");
        verify(&object.bytes);
    }
    verify(&command("backup - --timeout 30s").output().expect("kvctl was built").stdout);
}

#[test]
fn an_archiver_without_a_key_ends_when_its_archive_gets_one() {
    let mut source = Source::start(1, "app");
    fs::write(source.path("key"), new_key_file().0).expect("a file");
    let plain = source.writer("--interval 200ms", "archiving to");
    source.write(5);
    source.archived();
    let encrypting = source.writer("--interval 200ms --encryption-key-file key", "archiving to");
    assert_exit(source.exit_of(plain), 2, "restart it with that key");
    let revision = source.write(5);
    source.stop(encrypting);
    source.kvctl("archive verify archive --encryption-key-file key", 0, "ok");
    source.restore("--encryption-key-file key", 0, &revision.to_string());
}

#[test]
fn files_of_keys_and_certificates_may_have_byte_order_marks() {
    let (mut source, s3) = (Source::start(1, "etcd"), S3Mock::start());
    let (first, second) = (new_key_file().0, new_key_file().0);
    let windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = Vec::from_iter(windows(&first).encode_utf16().flat_map(u16::to_le_bytes));
    let authority = rcgen::generate_simple_self_signed([]).expect("a certificate").cert.pem();
    for (name, content) in [
        ("both", (windows(&first) + &windows(&second)).into_bytes()),
        ("second", second.into_bytes()),
        ("utf16", utf16),
        ("ca.crt", windows(&authority).into_bytes()),
    ] {
        fs::write(source.path(name), content).expect("a file");
    }
    source.kvctl("backup file --encryption-key-file both", 0, "ok");
    source.kvctl("archive verify file --encryption-key-file second", 0, "ok");
    source.kvctl("archive verify file --encryption-key-file utf16", 2, "save it as UTF-8");

    let variables = s3.variables().into_iter().chain([("AWS_CA_BUNDLE", "ca.crt".into())]);
    source.cluster.variables.extend(variables.map(|(name, value)| (name.into(), value)));
    source.kvctl(&format!("backup {URL}"), 0, "ok");
}
