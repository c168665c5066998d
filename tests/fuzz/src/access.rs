//! The fuzz target of access control. Its input is a stored policy or its head, and also a token.

use distribkv_state::auth::{Action, Claims, Head, Policy, Rights, Secret};
use distribkv_state::mvcc::KeyRange;

/// A decoded policy must round-trip and be usable for checks. No input is a valid token.
pub fn access(data: &[u8]) {
    assert_eq!(Claims::verify(&String::from_utf8_lossy(data), &Secret([0x5a; 32])), None);
    if let Ok(mut head) = Head::decode(data) {
        while let Some(wanted) = head.wanted() {
            // An invalid part is left out.
            _ = head.add(wanted[0], &data[data.len() / 2..]);
        }
        let policy = head.finish();
        assert!(Head::decode(&policy.encode_head()).is_ok());
        assert!(policy.collisions().iter().all(|it| it.name != "root"));
    }
    let Ok(policy) = Policy::decode(data) else { return };
    assert_eq!(Policy::decode(&policy.encode()).as_ref(), Ok(&policy));
    for keyspace in policy.tenants.keys() {
        let enforced = policy.enforced_in(*keyspace);
        assert!(enforced.mode == policy.mode && enforced.secret != policy.secret);
    }
    for rights in policy.users.keys().filter_map(|name| Rights::of(&policy, name)) {
        assert!(
            rights.range(Action::Read, &KeyRange::all()).is_err() || rights.key(Action::Read, data).is_ok()
        );
    }
}
