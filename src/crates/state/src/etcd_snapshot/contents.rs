//! Verifies a snapshot of etcd, and finds the newest version of each key. The values stay in the file.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::size::Size;
use prost::Message;

use super::roles::role_of;
use super::schema::{self, HASH_BYTES};
use super::tree_reader::{Entry, ReadAt, SnapshotError, TreeReader, damaged};
use crate::auth::{Mode, PasswordHash, Policy, ROOT, Refusal, User};
use crate::mvcc::{KEY_BYTES_MAX, KeyValue, LEASES_MAX, LeaseId};

/// The bytes that are hashed at a time.
const PIECE_BYTES: usize = 1 << 20;
/// The largest value. Its key can be deleted with the previous value in the answer.
const VALUE_BYTES_MAX: usize = 14 << 20;
/// The largest user or role. It exceeds the limit of the whole policy.
const POLICY_ENTRY_BYTES_MAX: usize = 2 << 20;

/// What to do with a file that has no SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashCheck {
    Required,
    /// It is accepted. A file that has one is still verified.
    Optional,
    /// The entries are hashed in place of the file, whose pages differ after each run of etcdutl.
    OfEntries,
}

/// The progress of [`Contents::read`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// This many bytes of the file are verified.
    Hashed(u64),
    /// The changes up to this revision are read.
    Read(Revision),
}

impl Step {
    /// A line of progress, for a file of this length.
    #[must_use]
    pub fn describe(self, length: u64) -> String {
        match self {
            Self::Hashed(bytes) => format!("verified {:#} of {:#}", Size(bytes), Size(length)),
            Self::Read(revision) => format!("read the changes up to revision {revision}"),
        }
    }
}

/// The state in a snapshot, at its newest revision.
pub struct Contents {
    /// The SHA-256 of the database.
    pub hash: [u8; HASH_BYTES],
    pub revision: Revision,
    /// The time to live of each lease.
    pub leases: BTreeMap<LeaseId, u64>,
    pub policy: Policy,
    /// Whether a mirror had fenced it, or it refused writes as a corrupt etcd.
    pub is_fenced: bool,
    /// Whether `authEnabled` is 0, which versions up to 0.7.0 wrote for the tenants of any cluster.
    has_disabled_entry: bool,
    /// The offset and the length of each live key's message.
    keys: BTreeMap<Box<[u8]>, (u64, usize)>,
}

impl Contents {
    /// A state without users, to which [`Self::put`] adds keys.
    #[doc(hidden)]
    #[must_use]
    pub fn without_keys(revision: Revision, leases: BTreeMap<LeaseId, u64>) -> Self {
        let (hash, policy, keys) = ([0; HASH_BYTES], Policy::default(), BTreeMap::new());
        Self { hash, revision, leases, policy, is_fenced: false, has_disabled_entry: false, keys }
    }

    /// Reads a file of this length.
    ///
    /// # Errors
    /// It is damaged, or exceeds a limit.
    pub fn read(
        read: ReadAt<'_>,
        length: u64,
        check: HashCheck,
        mut on_step: impl FnMut(Step),
    ) -> Result<Self, SnapshotError> {
        let mut tree = TreeReader::open(read, length)?;
        let mut entries = (check == HashCheck::OfEntries).then(|| Context::new(&SHA256));
        let hash =
            if entries.is_some() { [0; HASH_BYTES] } else { verify(read, length, check, &mut on_step)? };
        let mut contents = Self { hash, ..Self::without_keys(Revision(1), BTreeMap::new()) };
        let buckets = tree.buckets()?;
        if !buckets.iter().any(|bucket| bucket.key == schema::KEYS) {
            return Err(damaged("it is a database of bbolt, but has no keys of etcd"));
        }
        for bucket in &buckets {
            let add: fn(&mut Self, &Entry) -> Result<(), SnapshotError> = match str::from_utf8(&bucket.key) {
                Ok(schema::KEYS) => Self::add_change,
                Ok(schema::META) => Self::add_meta,
                Ok(schema::LEASES) => Self::add_lease,
                Ok(schema::AUTH) => Self::add_auth,
                Ok(schema::ALARMS) => Self::add_alarm,
                Ok(schema::USERS) => Self::add_user,
                Ok(schema::ROLES) => Self::add_role,
                _ => continue,
            };
            tree.visit(bucket, |entry| {
                if let Some(hash) = entries.as_mut()
                    && bucket.key != schema::META
                    && bucket.key != schema::ALARMS
                {
                    for part in [&entry.key, &entry.value] {
                        hash.update(&(part.len() as u64).to_le_bytes());
                        hash.update(part);
                    }
                }
                add(&mut contents, &entry).map(|()| on_step(Step::Read(contents.revision)))
            })?;
        }
        if let Some(mut hash) = entries {
            hash.update(&contents.revision.0.to_le_bytes());
            contents.hash = finish(hash);
        }
        contents.check_limits()?;
        contents.complete_policy()?;
        Ok(contents)
    }

    /// Whether it has access control off, but may be the copy of a protected tenant.
    #[must_use]
    pub fn may_have_lost_protection(&self) -> bool {
        self.has_disabled_entry && !self.policy.users.is_empty() && !self.policy.users.contains_key(ROOT)
    }

    /// The number of live keys.
    #[must_use]
    pub fn key_count(&self) -> u64 {
        self.keys.len() as u64
    }

    /// Reads the live keys in order. As in etcd, a key whose lease is missing does not expire.
    pub fn keys(&self, read: ReadAt<'_>) -> impl Iterator<Item = Result<KeyValue, SnapshotError>> {
        self.keys_of(read)
    }

    /// Like [`Self::keys`], with a reader that the iterator owns.
    #[doc(hidden)]
    pub fn keys_of(
        &self,
        read: impl Fn(u64, usize) -> std::io::Result<Vec<u8>>,
    ) -> impl Iterator<Item = Result<KeyValue, SnapshotError>> {
        self.keys.iter().map(move |(key, (offset, length))| {
            let message = read(*offset, *length).map_err(SnapshotError::Read)?;
            let kv = version_of(decode(message.into(), "a key")?);
            let kv = kv.filter(|kv| kv.key == **key && kv.mod_revision <= self.revision);
            let kv = kv.ok_or_else(|| damaged("the file changed while it was read"))?;
            Ok(KeyValue {
                lease: if self.leases.contains_key(&kv.lease) { kv.lease } else { LeaseId::NONE },
                ..kv
            })
        })
    }

    /// Keeps only the keys with a prefix and their leases, and no users.
    ///
    /// # Errors
    /// The file cannot be read, or has changed.
    #[doc(hidden)]
    pub fn retain_prefix(&mut self, prefix: &[u8], read: ReadAt<'_>) -> Result<(), SnapshotError> {
        self.keys.retain(|key, _| key.starts_with(prefix));
        let mut used = BTreeSet::new();
        for kv in self.keys(read) {
            used.insert(kv?.lease);
        }
        self.leases.retain(|lease, _| used.contains(lease));
        self.policy = Policy::default();
        Ok(())
    }

    /// Adds a later version of a key, whose message was appended to the file. Returns whether the key
    /// existed.
    ///
    /// # Errors
    /// No version can have these numbers.
    #[doc(hidden)]
    pub fn put(&mut self, message: Bytes, offset: u64) -> Result<bool, SnapshotError> {
        let length = message.len();
        let kv = version_of(decode(message, "a key")?).ok_or_else(|| damaged("a key has invalid numbers"))?;
        Ok(self.keys.insert(kv.key[..].into(), (offset, length)).is_some())
    }

    /// Returns whether the key existed.
    #[doc(hidden)]
    pub fn delete(&mut self, key: &[u8]) -> bool {
        self.keys.remove(key).is_some()
    }

    fn add_change(&mut self, entry: &Entry) -> Result<(), SnapshotError> {
        let (revision, is_delete) =
            schema::revision_of(&entry.key).ok_or_else(|| damaged("a revision is invalid"))?;
        let message: schema::Version = decode(entry.value.clone(), "a key")?;
        self.revision = self.revision.max(revision);
        // `etcdutl snapshot restore --bump-revision` leaves an entry without a key.
        if is_delete || entry.value.is_empty() {
            self.keys.remove(&message.key[..]);
            return Ok(());
        }
        let kv = version_of(message).filter(|kv| kv.mod_revision == revision);
        let kv = kv.ok_or_else(|| damaged(format!("a key of revision {revision} has invalid numbers")))?;
        self.keys.insert(kv.key[..].into(), (entry.offset, entry.value.len()));
        Ok(())
    }

    /// A compaction may have removed all changes of the newest revision.
    fn add_meta(&mut self, entry: &Entry) -> Result<(), SnapshotError> {
        if schema::COMPACTIONS.iter().any(|name| entry.key == name) {
            let (revision, _) =
                schema::revision_of(&entry.value).ok_or_else(|| damaged("a compaction is invalid"))?;
            self.revision = self.revision.max(revision);
        }
        Ok(())
    }

    fn add_lease(&mut self, entry: &Entry) -> Result<(), SnapshotError> {
        let schema::Lease { id, ttl } = decode(entry.value.clone(), "a lease")?;
        self.leases.extend((id != 0).then_some((LeaseId(id), ttl.max(1).cast_unsigned())));
        Ok(())
    }

    fn add_alarm(&mut self, entry: &Entry) -> Result<(), SnapshotError> {
        let schema::Alarm { kind } = decode(entry.key.clone(), "an alarm")?;
        self.is_fenced |= kind == schema::CORRUPT;
        Ok(())
    }

    fn add_auth(&mut self, entry: &Entry) -> Result<(), SnapshotError> {
        if entry.key == schema::AUTH_ENABLED && entry.value == [0][..] {
            self.has_disabled_entry = true;
        } else if entry.key == schema::AUTH_ENABLED {
            self.policy.mode = Mode::On;
        } else if entry.key == schema::AUTH_REVISION {
            let revision = entry.value[..].try_into().map(u64::from_be_bytes).ok().filter(|it| *it < 1 << 62);
            self.policy.revision =
                revision.ok_or_else(|| damaged("the revision of the users is invalid"))?.max(1);
        }
        Ok(())
    }

    fn add_user(&mut self, entry: &Entry) -> Result<(), SnapshotError> {
        let schema::User { name, password, roles, options } = decode_small(entry, "a user")?;
        let has_password = !password.is_empty() && !options.is_some_and(|options| options.no_password);
        let unknown = || {
            let name = &name[..name.floor_char_boundary(128)];
            SnapshotError::Unsupported(format!("the password hash of user {name:?} is not bcrypt"))
        };
        let password =
            has_password.then(|| PasswordHash::of_text(&password).ok_or_else(unknown)).transpose()?;
        self.policy.users.insert(name, User { password, generation: 1, roles: roles.into_iter().collect() });
        Ok(())
    }

    fn add_role(&mut self, entry: &Entry) -> Result<(), SnapshotError> {
        let schema::Role { name, permissions } = decode_small(entry, "a role")?;
        self.policy.roles.insert(name, role_of(permissions));
        Ok(())
    }

    /// # Errors
    /// A key or a value is too large, or there are too many leases.
    #[doc(hidden)]
    pub fn check_limits(&self) -> Result<(), SnapshotError> {
        let mut sizes = self.keys.iter().map(|(key, (_, length))| (key, *length));
        let reason = match sizes.find(|(key, length)| key.len() > KEY_BYTES_MAX || *length > VALUE_BYTES_MAX)
        {
            Some((key, _)) => format!(
                "the key \"{}\" exceeds {KEY_BYTES_MAX} bytes, or its value {VALUE_BYTES_MAX}",
                key[..key.len().min(100)].escape_ascii()
            ),
            None if self.leases.len() > LEASES_MAX => format!("it has more than {LEASES_MAX} leases"),
            None => return Ok(()),
        };
        Err(SnapshotError::Unsupported(reason))
    }

    fn complete_policy(&mut self) -> Result<(), SnapshotError> {
        self.policy.derive_secret(&self.hash);
        self.policy.check().map_err(|refusal| {
            SnapshotError::Unsupported(match refusal {
                Refusal::Limit { unit, max } => format!("it has more than {max} {unit}"),
                _ => "access control is on, but there is no user root with the role root".into(),
            })
        })
    }
}

/// Returns the hash of the database.
fn verify(
    read: ReadAt<'_>,
    length: u64,
    check: HashCheck,
    on_step: &mut impl FnMut(Step),
) -> Result<[u8; HASH_BYTES], SnapshotError> {
    let has_hash = length % 512 == HASH_BYTES as u64;
    if !has_hash && check == HashCheck::Required {
        return Err(SnapshotError::NoHash);
    }
    let end = length - if has_hash { HASH_BYTES as u64 } else { 0 };
    let mut context = Context::new(&SHA256);
    for offset in (0..end).step_by(PIECE_BYTES) {
        on_step(Step::Hashed(offset));
        context.update(
            &read(offset, (end - offset).min(PIECE_BYTES as u64) as usize).map_err(SnapshotError::Read)?,
        );
    }
    let hash = finish(context);
    if has_hash && read(end, HASH_BYTES).map_err(SnapshotError::Read)? != hash {
        return Err(SnapshotError::WrongHash);
    }
    Ok(hash)
}

fn finish(context: Context) -> [u8; HASH_BYTES] {
    context.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

fn decode<M: Message + Default>(bytes: Bytes, what: &str) -> Result<M, SnapshotError> {
    M::decode(bytes).map_err(|error| damaged(format!("{what} is invalid: {error}")))
}

/// Decodes a message with a list, whose items take far more memory than their encoding.
fn decode_small<M: Message + Default>(entry: &Entry, what: &str) -> Result<M, SnapshotError> {
    if entry.value.len() > POLICY_ENTRY_BYTES_MAX {
        return Err(SnapshotError::Unsupported(format!("{what} exceeds {POLICY_ENTRY_BYTES_MAX} bytes")));
    }
    decode(entry.value.clone(), what)
}

/// `None` if no version of a key can have these fields.
fn version_of(kv: schema::Version) -> Option<KeyValue> {
    let is_valid =
        !kv.key.is_empty() && kv.version > 0 && (1..=kv.mod_revision).contains(&kv.create_revision);
    is_valid.then(|| KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: Revision(kv.create_revision.cast_unsigned()),
        mod_revision: Revision(kv.mod_revision.cast_unsigned()),
        version: kv.version.cast_unsigned(),
        lease: LeaseId(kv.lease),
    })
}
