//! Tests of the backup format: round trips in pieces of any size, corruption and truncation.

use distribkv_base::ids::{ClusterId, Index, NodeId, Revision, ShardId, Term};
use proptest::prelude::*;

use super::backup::*;

fn header(shards: u32) -> BackupHeader {
    BackupHeader {
        cluster: ClusterId(0x0123_4567_89ab_cdef),
        shards,
        has_groups: false,
        nodes: 3,
        node: NodeId(2),
        made_ms: 1_700_000_000_123,
    }
}

fn part(shard: u32, table: &[u8]) -> BackupPart {
    let number = u64::from(shard);
    BackupPart {
        shard: ShardId(shard),
        revision: Revision(number + 10),
        index: Index(number + 20),
        term: Term(number + 1),
        length: table.len() as u64,
        keys: number,
        bytes: number * 7,
    }
}

/// A backup of these tables, written in pieces of `piece_bytes`.
fn written(tables: &[Vec<u8>], piece_bytes: usize) -> Vec<u8> {
    let shards = u32::try_from(tables.len()).expect("few tables");
    written_with(&header(shards), tables, piece_bytes)
}

fn written_with(header: &BackupHeader, tables: &[Vec<u8>], piece_bytes: usize) -> Vec<u8> {
    let (mut writer, mut file) = BackupWriter::new(header);
    for (shard, table) in (0..).zip(tables) {
        file.extend(writer.begin_part(&part(shard, table)));
        for piece in table.chunks(piece_bytes) {
            file.extend_from_slice(piece);
            file.extend(writer.pass_table(piece).into_iter().flatten());
        }
    }
    file.extend(writer.finish());
    file
}

fn read(file: &[u8], piece_bytes: usize) -> Result<BackupSummary, BackupError> {
    let mut reader = BackupReader::default();
    file.chunks(piece_bytes.max(1)).try_for_each(|piece| reader.feed(piece))?;
    reader.finish()
}

fn small() -> Vec<u8> {
    written(&[vec![7; 40], vec![8], (0..33).collect()], 16)
}

/// A backup of format 3 with one hashed shard, and these groups of created keyspaces.
fn with_keyspaces(groups: &[u32], list: &[u8]) -> Vec<u8> {
    let header = BackupHeader { has_groups: true, ..header(1) };
    let (mut writer, mut file) = BackupWriter::with_keyspaces(&header, groups.len() as u32, list.to_vec());
    for shard in [0, 1, 2].iter().chain(groups) {
        file.extend(writer.begin_part(&part(*shard, &[7])));
        file.push(7);
        file.extend(writer.pass_table(&[7]).expect("the table is complete"));
    }
    file.extend(writer.finish());
    file
}

proptest! {
    #[test]
    fn keyspaces_and_their_list_round_trip(
        groups in prop::collection::btree_set(3..=u32::MAX, 0..5),
        list in prop::collection::vec(any::<u8>(), 1..300),
        read_in in 1..400_usize,
    ) {
        let groups = Vec::from_iter(groups);
        let mut reader = BackupReader::default();
        for piece in with_keyspaces(&groups, &list).chunks(read_in) {
            reader.feed(piece).expect("the backup is valid");
        }
        let finished = reader.finish_with_list(|list, _, groups| Some((list.to_vec(), groups.to_vec())));
        let (summary, found) = finished.expect("the backup is complete");
        prop_assert_eq!(found, (list, groups.into_iter().map(ShardId).collect::<Vec<_>>()));
        prop_assert_eq!((summary.shards().count(), summary.groups().count()), (1, 2));
    }

    #[test]
    fn backups_round_trip(
        tables in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..300), 1..6),
        (written_in, read_in) in (1..400_usize, 1..400_usize),
    ) {
        let file = written(&tables, written_in);
        let summary = read(&file, read_in).expect("the backup is valid");
        prop_assert_eq!(summary.header, header(u32::try_from(tables.len()).expect("few tables")));
        prop_assert_eq!(summary.length, file.len() as u64);
        prop_assert_eq!(summary.parts.len(), tables.len());
        for ((shard, table), (found, at)) in (0..).zip(&tables).zip(&summary.parts) {
            prop_assert_eq!(*found, part(shard, table));
            let at = usize::try_from(*at).expect("the offset is within the file");
            prop_assert_eq!(&file[at..at + table.len()], &table[..]);
        }
    }

    #[test]
    fn random_bytes_never_panic_the_reader(
        bytes in prop::collection::vec(any::<u8>(), 0..400),
        (at, piece) in (0..400_usize, 1..100_usize),
    ) {
        let mut file = small();
        let at = at.min(file.len());
        file.splice(at.., bytes);
        let intact = file == small();
        prop_assert_eq!(read(&file, piece).is_ok(), intact);
    }
}

#[test]
fn every_flipped_bit_is_detected() {
    for file in [small(), with_keyspaces(&[4, 1003], b"list")] {
        assert!(read(&file, 64).is_ok());
        for at in 0..file.len() {
            for bit in 0..8 {
                let mut other = file.clone();
                other[at] ^= 1 << bit;
                assert!(read(&other, 64).is_err(), "bit {bit} of byte {at}");
            }
        }
    }
}

#[test]
fn truncated_and_extended_files_are_refused() {
    let file = small();
    for length in 0..file.len() {
        let error = read(&file[..length], 64).expect_err("the file is truncated");
        assert_eq!(error, BackupError { offset: length as u64, kind: BackupErrorKind::Short });
    }
    let longer = [&file[..], &[0]].concat();
    let error = read(&longer, 64).expect_err("the file has a trailing byte");
    assert_eq!(error, BackupError { offset: file.len() as u64, kind: BackupErrorKind::Long });
}

#[test]
fn errors_have_a_kind_and_an_offset() {
    assert_eq!(read(&[b'x'; 200], 7).expect_err("text").kind, BackupErrorKind::NotABackup);
    let (one, other) = (small(), written(&[vec![7; 40], vec![9], (0..33).collect()], 16));
    // Replace the second shard by that of another backup. All of its own checksums are valid.
    let (_, at) = read(&one, 64).expect("the backup is valid").parts[1];
    let (from, to) = (usize::try_from(at).expect("small") - 72, usize::try_from(at).expect("small") + 9);
    let mixed = [&one[..from], &other[from..to], &one[to..]].concat();
    let error = read(&mixed, 64).expect_err("the file combines two backups");
    assert_eq!(error.kind, BackupErrorKind::Checksum);
    assert_eq!(error.offset, one.len() as u64 - 48, "the trailer detects it");
    assert_ne!(read(&one, 1).map(|one| one.hash), read(&other, 1).map(|other| other.hash));
}

/// Fixes the bytes of format version 1, which other builds must be able to read.
#[test]
fn the_format_is_unchanged() {
    let file = written(&[vec![0xaa; 3]], 8);
    let (_, first) = BackupWriter::new(&header(1));
    assert_eq!(file.len(), 64 + 72 + 3 + 8 + 48);
    assert_eq!(&file[..64], &first[..]);
    assert_eq!(&file[8..24], b"kvbackup\x01\0\0\0\x01\0\0\0");
    assert_eq!(
        &file[24..48],
        &[
            0xef, 0xcd, 0xab, 0x89, 0x67, 0x45, 0x23, 0x01, 3, 0, 0, 0, 2, 0, 0, 0, 0x7b, 0x68, 0xe5, 0xcf,
            0x8b, 1, 0, 0,
        ]
    );
    assert_eq!(&file[72..80], b"kvbshard");
    assert_eq!(&file[136..139], &[0xaa; 3]);
    assert_eq!(&file[155..171], b"kvb-end\0\x93\0\0\0\0\0\0\0");
    let summary = read(&file, 8).expect("the backup is valid");
    assert_eq!(summary.hash.to_string(), "32b474a4d12b1e816b0bc7ad77023bd2");
}

#[test]
fn format_2_has_two_groups_after_the_shards() {
    let header = BackupHeader { has_groups: true, ..header(1) };
    let file = written_with(&header, &[vec![1], vec![2], vec![3]], 8);
    assert_eq!(&file[8..24], b"kvbackup\x02\0\0\0\x01\0\0\0");
    let summary = read(&file, 8).expect("the backup is valid");
    assert_eq!((summary.header, summary.shards().count()), (header, 1));
    assert_eq!(summary.groups().copied().collect::<Vec<_>>(), [part(1, &[2]), part(2, &[3])]);
    assert!((0..file.len()).all(|length| read(&file[..length], 8).is_err()));
}

#[test]
fn format_3_has_keyspaces_and_their_list_after_the_groups() {
    let file = with_keyspaces(&[4, 1003], b"list");
    assert_eq!(&file[8..24], b"kvbackup\x03\0\0\0\x01\0\0\0");
    assert_eq!(&file[48..56], &[2, 0, 0, 0, 4, 0, 0, 0]);
    let list_at = 64 + 5 * (72 + 1 + 8);
    assert_eq!(&file[list_at..file.len() - 48], b"list");
    assert!((0..file.len()).all(|length| read(&file[..length], 8).is_err()));

    let mut reader = BackupReader::default();
    reader.feed(&file).expect("the backup is valid");
    let refused = BackupError { offset: list_at as u64, kind: BackupErrorKind::Field };
    assert_eq!(reader.finish_with_list(|_, _, _| None::<()>), Err(refused));

    let last_at = list_at - (72 + 1 + 8);
    let repeated = [&file[..last_at], &with_keyspaces(&[3, 4], b"list")[last_at..]].concat();
    let error = read(&repeated, 8).expect_err("a group has two parts");
    assert_eq!(error.kind, BackupErrorKind::Shard { wanted: 5, found: 4 });
}

#[test]
fn format_4_has_any_earlier_layout() {
    for (has_groups, keyspaces, list) in [(false, 0, ""), (true, 0, ""), (true, 2, "list")] {
        let header = BackupHeader { has_groups, ..header(1) };
        let (mut writer, mut file) = BackupWriter::with_features(&header, keyspaces, list.into(), true);
        for shard in 0..1 + 2 * u32::from(has_groups) + keyspaces {
            file.extend(writer.begin_part(&part(shard, &[7])));
            file.push(7);
            file.extend(writer.pass_table(&[7]).expect("the table is complete"));
        }
        file.extend(writer.finish());
        assert_eq!((file[16], file[56]), (4, 2 + u8::from(has_groups)));
        assert_eq!(read(&file, 8).map(|summary| summary.header), Ok(header));
        assert!((0..file.len()).all(|length| read(&file[..length], 8).is_err()));
    }
}

#[test]
fn only_format_4_with_known_features_is_finalized() {
    let is_finalized = |format, features| {
        let (_, mut record) = BackupWriter::new(&header(1));
        (record[16], record[56]) = (format, features);
        let checksum = xxhash_rust::xxh3::xxh3_64(&record[8..]);
        record[..8].copy_from_slice(&checksum.to_le_bytes());
        let mut reader = BackupReader::default();
        reader.feed(&record).map(|()| reader.is_finalized()).map_err(|error| error.kind)
    };
    assert_eq!(is_finalized(1, 0), Ok(false));
    assert_eq!(is_finalized(4, 2), Ok(true));
    assert_eq!(is_finalized(1, 2), Err(BackupErrorKind::Field));
    assert_eq!(is_finalized(4, 1), Err(BackupErrorKind::Field));
    assert_eq!(is_finalized(4, 6), Err(BackupErrorKind::Format { found: 4 }));
    assert_eq!(is_finalized(5, 2), Err(BackupErrorKind::Format { found: 5 }));
}
