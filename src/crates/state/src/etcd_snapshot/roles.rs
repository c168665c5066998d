//! Converts the grants of a role so that they permit the same keys as in etcd.
//!
//! | grant | in etcd | here |
//! |---|---|---|
//! | an empty key | sorts after all keys, so it permits none | sorts before all keys |
//! | the same range twice | both apply | a range has one permission |
//! | an unknown type, or an end that is not after the key | permits nothing | cannot be granted |

use std::collections::BTreeMap;

use bytes::Bytes;

use super::schema::Grant;
use crate::auth::{Permission, Role};
use crate::mvcc::KeyRange;

/// The smallest key. As the end of a range it means no end.
const ZERO: Bytes = Bytes::from_static(&[0]);

pub(super) fn role_of(grants: Vec<Grant>) -> Role {
    let mut granted = BTreeMap::new();
    for Grant { kind, key, end } in grants {
        let has_keys = !key.is_empty() && (end.is_empty() || end == ZERO || key < end);
        if !has_keys {
            continue;
        }
        let Some(permission) = permission_of(kind) else { continue };
        let combined = granted.entry(KeyRange { key, end }).or_insert(permission);
        if *combined != permission {
            *combined = Permission::ReadWrite;
        }
    }
    Role::new(granted)
}

pub(super) fn grants_of(role: &Role) -> Vec<Grant> {
    let grant = |(keys, permission): (&KeyRange, &Permission)| {
        let key = if keys.key.is_empty() && !keys.end.is_empty() { ZERO } else { keys.key.clone() };
        Grant { key, ..grant_of(keys, *permission) }
    };
    role.granted().iter().map(grant).collect()
}

fn grant_of(keys: &KeyRange, permission: Permission) -> Grant {
    let kind = match permission {
        Permission::Read => 0,
        Permission::Write => 1,
        Permission::ReadWrite => 2,
    };
    Grant { kind, key: keys.key.clone(), end: keys.end.clone() }
}

fn permission_of(kind: i32) -> Option<Permission> {
    [Permission::Read, Permission::Write, Permission::ReadWrite].get(usize::try_from(kind).ok()?).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange { key: key.into(), end: end.into() }
    }

    #[test]
    fn grants_keep_their_rights_in_both_directions() {
        let (read, write) = (Permission::Read, Permission::Write);
        let grants =
            [("", "m", read), ("", "\0", read), ("z", "b", read), ("a", "b", read), ("a", "b", write)];
        let role = role_of(grants.map(|(key, end, it)| grant_of(&keys(key, end), it)).into());
        assert_eq!(*role.granted(), [(keys("a", "b"), Permission::ReadWrite)].into());
        let from_the_start = Role::new([(keys("", "m"), read)].into());
        assert_eq!(grants_of(&from_the_start), [grant_of(&keys("\0", "m"), read)]);
    }
}
