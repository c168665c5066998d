//! A version of a key, and the id of its lease.

use bytes::Bytes;
use distribkv_base::ids::Revision;

/// The id of a lease. Clients may choose any number except 0, which means "no lease".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

impl LeaseId {
    /// No lease.
    pub const NONE: Self = Self(0);
}

/// The form of etcdctl: a sign and the magnitude, not the two's complement.
impl std::fmt::LowerHex for LeaseId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad_integral(self.0 >= 0, "0x", &format!("{:x}", self.0.unsigned_abs()))
    }
}

/// One version of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    pub key: Bytes,
    pub value: Bytes,
    /// The revision that created the key.
    pub create_revision: Revision,
    /// The revision of this version.
    pub mod_revision: Revision,
    /// The number of Puts since the key was created.
    pub version: u64,
    /// The lease, or [`LeaseId::NONE`].
    pub lease: LeaseId,
}
