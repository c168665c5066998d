//! The users and roles of created keyspaces in the policy: their format, their tokens and their limits.

use std::collections::BTreeMap;

use distribkv_state::auth::{
    Certificate, Change, Claims, Head, Mode, POLICY_KEY, PasswordHash, Permission, Policy, ROOT, Refusal,
    Rights, Secret, Sharing, Tenants, part_key,
};
use distribkv_state::mvcc::KeyRange;

fn add_user(user: &str) -> Change {
    Change::AddUser { user: user.into(), password: None }
}

fn with_root(policy: &Policy, keyspace: Option<u64>, user: &str) -> Policy {
    let grant = Change::GrantRole { user: user.into(), role: ROOT.into() };
    add_user(user)
        .apply_in(keyspace, policy)
        .and_then(|it| grant.apply_in(keyspace, &it))
        .expect("a new user")
}

/// The operator `root` and the user `plain` in `etcd`, `ann` in keyspace 1, and `bob` in keyspace 2.
fn policy() -> Policy {
    let policy = add_user("plain").apply(&with_root(&Policy::default(), None, ROOT)).expect("a new user");
    let policy = with_root(&with_root(&policy, Some(1), "ann"), Some(2), "bob");
    Policy { mode: Mode::On, secret: Secret([7; 32]), ..policy }
}

fn users(policy: &Policy) -> Vec<&str> {
    policy.users.keys().map(String::as_str).collect()
}

#[test]
fn only_a_policy_with_tenants_has_format_2() {
    for (policy, format) in [(policy(), 2), (policy().without_tenants(&[1, 2]), 1)] {
        let mut bytes = policy.encode();
        assert_eq!((bytes[0], Policy::decode(&bytes)), (format, Ok(policy)));
        assert!((0..bytes.len()).all(|length| Policy::decode(&bytes[..length]).is_err()));
        for other in [0, 3 - format, 3] {
            bytes[0] = other;
            assert!(Policy::decode(&bytes).is_err(), "format {format} is read as {other}");
        }
    }
}

#[test]
fn a_keyspace_knows_its_own_users_and_the_operators() {
    let policy = policy();
    assert_eq!(users(&policy.enforced_in(1)), ["ann", ROOT]);
    assert_eq!(users(&policy.without_tenants(&[1]).enforced_in(1)), [ROOT]);
    assert!(policy.enforced_in(3).is_enabled() && Rights::of(&policy, "ann").is_none());
    for (keyspace, own) in [(None, vec!["plain", ROOT]), (Some(2), vec!["bob"]), (Some(3), vec![])] {
        let exported = policy.accounts_of(keyspace);
        assert_eq!(users(&exported), own);
        assert!(exported.tenants.is_empty() && exported.secret != policy.secret);
    }
}

#[test]
fn a_token_has_the_signature_of_one_keyspace() {
    let secrets = [policy(), policy().enforced_in(1), policy().enforced_in(2)].map(|it| it.secret);
    for signer in &secrets {
        let token = Claims { user: ROOT.into(), generation: 2, expires_ms: 9 }.sign(signer);
        assert_eq!(secrets.iter().filter(|secret| Claims::verify(&token, secret).is_some()).count(), 1);
    }
}

#[test]
fn a_tenant_changes_neither_the_operators_nor_the_mode() {
    let before = policy();
    let added = add_user("ann").apply_in(None, &before).expect("a new user");
    let grant = Change::GrantRole { user: "ann".into(), role: ROOT.into() };
    assert_eq!(grant.apply_in(None, &added), Err(Refusal::NameOfOperator));
    // An earlier version may have restored such a name.
    let policy = grant.apply(&added).expect("the user exists");
    for name in [ROOT, "ann"] {
        assert_eq!(add_user(name).apply_in(Some(2), &policy), Err(Refusal::NameOfOperator));
    }
    let generation = |policy: &Policy| policy.enforced_in(1).users["ann"].generation;
    assert_ne!(generation(&before), generation(&policy), "the tenant's token is one of the operator");
    let delete = Change::DeleteUser { user: ROOT.into() };
    assert_eq!(delete.apply_in(Some(1), &policy), Err(Refusal::UserNotFound));
    assert_eq!(Change::Disable.apply_in(Some(1), &policy).as_ref(), Ok(&policy));
    let restored = policy.with_accounts(3, with_root(&Policy::default(), None, ROOT)).expect("it is small");
    assert_eq!(restored.enforced_in(3).users[ROOT], policy.users[ROOT]);
}

#[test]
fn large_tenants_leave_room_for_all_others() {
    let accounts = |ranges: u8, key_bytes| {
        let empty = Change::AddRole { role: "r".into() }.apply(&Policy::default()).expect("a new role");
        (0..ranges).fold(empty, |policy, byte| {
            let keys = KeyRange::single(vec![byte; key_bytes].into());
            let grant = Change::GrantPermission { role: "r".into(), keys, permission: Permission::Read };
            grant.apply(&policy).expect("a valid range")
        })
    };
    let mut policy = policy();
    assert!(matches!(policy.with_accounts(3, accounts(64, 1000)), Err(Refusal::Limit { max: 64_000, .. })));
    for id in 3..9 {
        policy = policy.with_accounts(id, accounts(63, 1000)).expect("it fits");
    }
    assert!(policy.with_accounts(9, accounts(63, 1000)).is_ok(), "it gets a part of its own");
    policy.tenants.extend((9..1000).map(|id| (id, accounts(1, 430))));
    assert!(policy.with_accounts(1000, accounts(1, 430)).is_ok());
    assert!(policy.with_accounts(3, accounts(62, 1000)).is_ok(), "a large one may shrink");
    assert!(add_user("operator").apply(&policy).is_ok());

    policy.divide_if_large();
    assert!(Policy::decode(&policy.encode_head()).is_ok(), "a restore keeps the earlier format");
    policy.adopt(Some(9), accounts(63, 1000));
    assert_eq!(policy.check(), Ok(()));
    policy.divide_if_large();
    assert!(policy.encode_head().len() < 20_000, "restored tenants take the room of the operators");
}

fn holders(policy: &Policy, name: &str) -> Vec<u64> {
    let holds = |id: &u64| {
        policy.enforced_in(*id).users.get(name).is_some_and(|it| it.certificate() != Certificate::Denied)
    };
    policy.tenants.keys().copied().filter(holds).collect()
}

#[test]
fn a_snapshot_brings_neither_an_operator_nor_a_foreign_certificate() {
    let mut policy = with_root(&policy(), None, "ops");
    let snapshot = |name| with_root(&Policy::default(), None, name);
    assert_eq!(policy.with_accounts(3, snapshot("ops")), Err(Refusal::NameOfOperator));
    let restored = policy.with_accounts(3, snapshot("ann")).expect("it is small");
    assert_eq!(holders(&restored, "ann"), [1]);
    assert_eq!(restored.accounts_of(Some(3)).users["ann"].certificate(), Certificate::Held, "it is hidden");
    for _ in 0..2 {
        policy.adopt(Some(3), snapshot("ann"));
        assert_eq!(holders(&policy, "ann"), [1]);
    }
}

#[test]
fn a_tenant_cannot_take_a_certificate_that_an_operator_has_shared() {
    let add = Change::AddUser { user: "app".into(), password: Some(PasswordHash::default()) };
    let shared = (1..=2)
        .try_fold(policy(), |it, id| add.apply_on(Sharing::Allowed, Some(id), &it))
        .expect("new users");
    assert_eq!(holders(&with_root(&shared, Some(3), "app"), "app"), [1, 2]);
}

/// Tenants change their users in a seeded order, and each policy is stored and read again.
#[test]
fn tenants_never_share_a_certificate_and_the_stored_parts_stay_whole() {
    let keys = KeyRange::single(vec![1; 60_000].into());
    let grant = Change::GrantPermission { role: "r".into(), keys, permission: Permission::Read };
    let role = Change::AddRole { role: "r".into() };
    let large = role.apply(&Policy::default()).and_then(|it| grant.apply(&it)).expect("a valid role");
    let (mut policy, mut values, mut cache) = (Policy::default(), BTreeMap::new(), Tenants::default());
    let mut seed = 1_u64;
    for _ in 0..1000 {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let (id, user, password) = ((seed >> 33) % 24, "app".to_owned(), PasswordHash::default());
        let apply = |change: Change| change.apply_in(Some(id), &policy).unwrap_or_else(|_| policy.clone());
        let next = match seed >> 61 {
            0 => apply(add_user(&user)),
            1 | 2 => apply(Change::AddUser { user, password: Some(password) }),
            3 => apply(Change::SetPassword { user, password }),
            4 => apply(Change::DeleteUser { user }),
            5 => policy.without_tenants(&[id]),
            _ => policy.with_accounts(id, large.clone()).expect("its space is its own"),
        };
        let (before, after) = (holders(&policy, "app"), holders(&next, "app"));
        assert!(after.len() <= 1 && after.iter().all(|it| *it == id || before.contains(it)), "{after:?}");
        for lost in before.iter().filter(|it| **it != id && !after.contains(it)) {
            assert_eq!(policy.enforced_in(*lost).users["app"].certificate(), Certificate::Provisional);
        }

        values.extend(next.writes_after(&policy));
        values.retain(|_, value| value.is_some());
        let value = |key: bytes::Bytes| values[&key].clone().expect("it is stored");
        let stored = value(POLICY_KEY);
        assert!(Head::decode(&stored[..(seed >> 20) as usize % stored.len().min(500)]).is_err());
        let mut head = Head::decode(&stored).expect("a head");
        head.exchange(&mut cache);
        let wanted = head.wanted().unwrap_or_default();
        assert!(wanted.len() <= 2, "unchanged parts are read again: {wanted:?}");
        for id in wanted {
            head.add(id, &value(part_key(id))).expect("a part");
        }
        head.exchange(&mut cache);
        policy = head.finish();
        assert!(policy == next && values.len() == cache.len() + 1);
    }
    assert!(!cache.is_empty());
}
