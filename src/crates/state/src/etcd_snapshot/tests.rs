//! Written files are read back, and damaged ones are refused.

use distribkv_base::ids::Revision;
use proptest::prelude::*;
use prost::Message as _;

use super::*;
use crate::auth::Policy;
use crate::mvcc::{KeyValue, LeaseId};

fn keys_of(lengths: &[usize]) -> Vec<KeyValue> {
    let key = |(number, length): (u64, &usize)| KeyValue {
        key: format!("{number:08}").into(),
        value: vec![number as u8; *length].into(),
        create_revision: Revision(2),
        mod_revision: Revision(2 + number / 3),
        version: number + 1,
        lease: LeaseId(if number % 2 == 0 { -5 } else { 0 }),
    };
    (0..).zip(lengths).map(key).collect()
}

fn key_value(kv: KeyValue) -> schema::Version {
    schema::Version {
        key: kv.key,
        create_revision: kv.create_revision.0.cast_signed(),
        mod_revision: kv.mod_revision.0.cast_signed(),
        version: kv.version.cast_signed(),
        value: kv.value,
        lease: kv.lease.0,
    }
}

fn file_of(keys: &[KeyValue]) -> Vec<u8> {
    let write = |plan| {
        let (mut writer, mut file) = (SnapshotWriter::new(plan), Vec::new());
        for kv in keys {
            writer.push_key(kv.mod_revision, key_value(kv.clone()).encode_to_vec().into());
            file.extend(writer.take_output(10_000).unwrap_or_default());
        }
        writer.end_keys(Revision(1 << 40));
        writer.push_lease(LeaseId(-5), 60);
        let (plan, rest) = writer.finish(Revision(1 << 40), &Policy::default());
        (plan, [file, rest].concat())
    };
    let (plan, _) = write(None);
    let (second, file) = write(Some(plan));
    assert_eq!((second, file.len() as u64), (plan, plan.file_bytes()));
    file
}

fn read(file: &[u8], check: HashCheck) -> Result<(Revision, Vec<KeyValue>), SnapshotError> {
    let read_at = |offset: u64, length: usize| {
        let rest = file.get(offset as usize..).unwrap_or_default();
        Ok(rest[..length.min(rest.len())].to_vec())
    };
    let contents = Contents::read(&read_at, file.len() as u64, check, drop)?;
    Ok((contents.revision, contents.keys(&read_at).collect::<Result<_, _>>()?))
}

#[test]
fn a_tree_of_three_levels_is_read_back() {
    let keys = keys_of(&vec![3700; 15_000]);
    assert!(read(&file_of(&keys), HashCheck::Required).expect("a valid file").1 == keys);
}

#[test]
fn a_restore_reads_the_file_a_few_times_and_in_pieces() {
    for count in [2000, 20_000] {
        let file = file_of(&keys_of(&vec![300; count]));
        let read_bytes = std::cell::Cell::new(0);
        let read_at = |offset: u64, length: usize| {
            assert!(length <= 1 << 20, "{length} bytes are read at once");
            read_bytes.set(read_bytes.get() + length);
            Ok(file[offset as usize..][..length].to_vec())
        };
        let contents = Contents::read(&read_at, file.len() as u64, HashCheck::Required, drop);
        assert_eq!(contents.expect("a valid file").keys(&read_at).flatten().count(), count);
        assert!(read_bytes.get() <= 4 * file.len(), "{read_bytes:?} of {} bytes", file.len());
    }
}

#[test]
fn values_of_a_page_waste_little_space() {
    let bytes = file_of(&keys_of(&[4096; 1000])).len();
    assert!(bytes < 4096 * 1000 * 5 / 4, "{bytes}");
}

#[test]
fn the_empty_entry_of_a_bumped_revision_is_no_key() {
    let write = |plan| {
        let mut writer = SnapshotWriter::new(plan);
        writer.push_key(Revision(1000), Default::default());
        writer.end_keys(Revision(1000));
        writer.finish(Revision(1000), &Policy::default())
    };
    let (_, file) = write(Some(write(None).0));
    assert_eq!(read(&file, HashCheck::Required).expect("a valid file"), (Revision(1000), vec![]));
}

#[test]
fn each_kind_of_damage_is_named() {
    let file = file_of(&keys_of(&[100; 200]));
    let mut flipped = file.clone();
    flipped[20_000] ^= 1;
    let without_hash = &file[..file.len() - 32];
    for (file, cause) in [
        (&file[..20_000], "truncated"),
        (&file[..30], "first page"),
        (without_hash, "--skip"),
        (&flipped, "match"),
    ] {
        let error = read(file, HashCheck::Required).expect_err(cause).to_string();
        assert!(error.contains(cause), "{error}");
    }
    assert!(read(without_hash, HashCheck::Optional).is_ok());
}

proptest! {
    #[test]
    fn keys_are_read_back(lengths in prop::collection::vec(prop_oneof![0..50_usize, 0..9000_usize], 0..300)) {
        let keys = keys_of(&lengths);
        let found = read(&file_of(&keys), HashCheck::Required).expect("a valid file");
        prop_assert_eq!(found, (Revision(1 << 40), keys));
    }

    #[test]
    fn changed_pages_give_valid_keys_or_an_error(
        changes in prop::collection::vec((0..20_usize, 0..120_usize, any::<u8>()), 1..4),
    ) {
        let mut file = file_of(&keys_of(&[100; 200]));
        file.truncate(file.len() - 32);
        let length = file.len();
        changes.into_iter().for_each(|(page, at, byte)| file[(page * 4096 + at) % length] = byte);
        if let Ok((revision, keys)) = read(&file, HashCheck::Optional) {
            prop_assert!(keys.len() <= 200 && keys.iter().all(|kv| kv.mod_revision <= revision));
        }
    }
}
