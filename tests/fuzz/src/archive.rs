//! An input is events, entries, a record or a marker without its hash, the name of an object, or a time.
//! Each must round-trip. It is also read as a key file, as a listing of S3, and as a backup.

use distribkv_archive::cluster_objects::RecordName;
use distribkv_archive::encryption::Key;
use distribkv_archive::events::Events;
use distribkv_archive::log::entries::Entries;
use distribkv_archive::log::name::LogName;
use distribkv_archive::marker;
use distribkv_archive::name::Name;
use distribkv_archive::record::Record;
use distribkv_archive::store::without_foreign_keys;
use distribkv_archive::time::Time;
use distribkv_state::engine::backup::BackupReader;
use xxhash_rust::xxh3::xxh3_64;

/// The input lacks the checksum of the header. The result must not depend on the size of the pieces.
fn backup(data: &[u8]) {
    let Some(header) = data.get(..56) else { return };
    let file = [&xxh3_64(header).to_le_bytes(), data].concat();
    let read = |size| {
        let mut reader = BackupReader::default();
        file.chunks(size).try_for_each(|piece| reader.feed(piece))?;
        assert_eq!(reader.is_finalized(), file[16] == 4);
        reader.finish()
    };
    assert_eq!(read(7), read(file.len()));
}

pub fn run(data: &[u8]) {
    backup(data);
    if let Ok(events) = Events::decode_content(data) {
        assert_eq!(Events::decode(&events.encode()).ok(), Some(events));
    }
    if let Ok(entries) = Entries::decode_content(data) {
        assert_eq!(entries.iter().count() as u64, entries.name.last - entries.name.first + 1);
        assert_eq!(Entries::decode(&entries.encode()).ok(), Some(entries));
    }
    if let Ok(record) = Record::decode_content(data) {
        assert_eq!(Record::decode(&record.encode()).ok(), Some(record));
    }
    if let Ok(positions) = marker::decode_content(data) {
        assert!(marker::encode(&positions).starts_with(data));
    }
    let Ok(text) = str::from_utf8(data) else { return };
    if let Err(error) = Key::parse(text) {
        assert!(!error.contains("AGE-SECRET"), "{error}");
    }
    if let Ok(page) = without_foreign_keys(text) {
        assert!(page.len() <= text.len());
    }
    if let Some(name) = Name::parse(text) {
        assert_eq!(name.to_string(), text);
    }
    if let Some(name) = LogName::parse(text) {
        assert_eq!(name.to_string(), text);
    }
    if let Some(name) = RecordName::parse(text) {
        assert_eq!(name.to_string(), text);
    }
    // A leap second at the end of the last possible year has no exact text.
    if let Ok(printed) = Time::parse(text).map(|it| it.to_string()) {
        assert_eq!(Time::parse(&printed).map(|it| it.to_string()), Ok(printed));
    }
}
