//! Tests of changes, rights, tokens and the stored format.

use bytes::Bytes;
use distribkv_base::ids::Revision;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::kv;
use crate::mvcc::{self, KeyRange};

const PREPARE: Change = Change::PrepareEnable { has_root_certificate: false };
const ENABLE: Change = Change::Enable { has_root_certificate: false, secret: Secret([7; 32]) };

fn after(policy: &Policy, changes: &[Change]) -> Result<Policy, Refusal> {
    changes.iter().try_fold(policy.clone(), |policy, change| change.apply(&policy))
}

fn add_user(user: &str) -> Change {
    Change::AddUser {
        user: user.into(),
        password: Some(PasswordHash { salt: [1; 16], hash: [2; 32], bcrypt_cost: None }),
    }
}

fn grant_role(user: &str, role: &str) -> Change {
    Change::GrantRole { user: user.into(), role: role.into() }
}

fn single(key: &'static str) -> KeyRange {
    KeyRange::single(key.into())
}

/// A policy in which the user `u` has these permissions, spread over two roles. Empty ranges are skipped.
fn granting(grants: &[(KeyRange, Permission)]) -> Policy {
    let roles = ["a", "b"].map(|role| [Change::AddRole { role: role.into() }, grant_role("u", role)]);
    let policy = after(&Policy::default(), &[vec![add_user("u")], roles.concat()].concat()).expect("valid");
    grants.iter().cloned().zip(["a", "b"].into_iter().cycle()).fold(policy, |policy, (grant, role)| {
        let change = Change::GrantPermission { role: role.into(), keys: grant.0, permission: grant.1 };
        change.apply(&policy).unwrap_or(policy)
    })
}

fn reader_of_r_and_writer_of_w() -> Policy {
    granting(&[(single("r"), Permission::Read), (single("w"), Permission::Write)])
}

#[test]
fn enabling_needs_a_root_that_can_log_in() {
    let new = Policy::default();
    let (root, role) = (Change::AddUser { user: ROOT.into(), password: None }, grant_role(ROOT, ROOT));
    assert_eq!(after(&new, &[PREPARE]), Err(Refusal::NoRootUser));
    assert_eq!(after(&new, &[root.clone(), PREPARE]), Err(Refusal::NoRootRole));
    assert_eq!(after(&new, &[root.clone(), role.clone(), PREPARE]), Err(Refusal::NoRootLogin));
    assert!(after(&new, &[root, role.clone(), Change::PrepareEnable { has_root_certificate: true }]).is_ok());
    let prepared = after(&new, &[add_user(ROOT), role, PREPARE]).expect("root has a password");
    assert_eq!(after(&prepared, &[Change::AbortEnable, ENABLE]), Err(Refusal::EnableAborted));
    let delete = Change::DeleteUser { user: ROOT.into() };
    assert_eq!(after(&prepared, &[delete, ENABLE]), Err(Refusal::NoRootUser));
}

#[test]
fn root_is_protected_while_access_control_is_on() {
    let setup =
        [add_user(ROOT), Change::AddRole { role: ROOT.into() }, grant_role(ROOT, ROOT), PREPARE, ENABLE];
    let on = after(&Policy::default(), &setup).expect("root has a password");
    assert_eq!(after(&on, &[PREPARE, Change::AbortEnable, ENABLE]).as_ref(), Ok(&on));
    let changes = [
        Change::DeleteUser { user: ROOT.into() },
        Change::DeleteRole { role: ROOT.into() },
        Change::RevokeRole { user: ROOT.into(), role: ROOT.into() },
    ];
    for change in changes {
        assert_eq!(change.apply(&on), Err(Refusal::RootIsProtected), "{change:?}");
        assert!(after(&on, &[Change::Disable, change]).is_ok());
    }
}

#[test]
fn a_reused_name_inherits_nothing() {
    let policy = reader_of_r_and_writer_of_w();
    let again = after(&policy, &[Change::DeleteUser { user: "u".into() }, add_user("u")]).expect("valid");
    assert!(again.users["u"].generation > policy.users["u"].generation && again.users["u"].roles.is_empty());
    let changes = [Change::DeleteRole { role: "a".into() }, Change::AddRole { role: "a".into() }];
    assert!(!after(&policy, &changes).expect("valid").users["u"].roles.contains("a"));
}

#[test]
fn the_policy_is_bounded() {
    let is_limited =
        |changes: &[Change]| matches!(after(&granting(&[]), changes), Err(Refusal::Limit { .. }));
    assert!(is_limited(&[add_user(&"x".repeat(NAME_BYTES_MAX + 1))]));
    let keys = KeyRange::single(vec![1; 1_000_000].into());
    assert!(is_limited(&[Change::GrantPermission { role: "a".into(), keys, permission: Permission::Read }]));
    let role = |n: u32| [Change::AddRole { role: n.to_string() }, grant_role("u", &n.to_string())];
    assert!(is_limited(&(0..63).flat_map(role).collect::<Vec<_>>()));
}

#[test]
fn native_writes_that_reveal_a_key_need_to_read_it() {
    let policy = reader_of_r_and_writer_of_w();
    let rights = Rights::of(&policy, "u").expect("the user exists");
    let check = |write| rights.native_command(&kv::Command::Write { id: None, write });
    let (key, value) = (|| Bytes::from("w"), Bytes::new);
    let (omit, give, some) = (kv::Previous::Omit, kv::Previous::Return, Some(Revision(1)));
    let put = |if_mod_revision, return_previous| kv::Write::Put {
        key: key(),
        value: value(),
        if_mod_revision,
        return_previous,
    };
    let delete =
        |if_mod_revision, return_previous| kv::Write::Delete { key: key(), if_mod_revision, return_previous };
    let otherwise = |op| kv::Write::Txn(kv::Txn { otherwise: vec![op], ..Default::default() });
    let condition =
        kv::Condition { key: key(), comparison: kv::Comparison::Less, target: kv::Target::Value(value()) };
    assert_eq!((check(put(None, omit)), check(delete(None, omit))), (Ok(()), Ok(())));
    let revealing = [
        put(some, omit),
        put(None, give),
        delete(some, omit),
        delete(None, give),
        kv::Write::Append { key: key(), value: value(), if_mod_revision: some },
        otherwise(kv::Operation::Get { key: key() }),
        otherwise(kv::Operation::Delete { key: key(), return_previous: give }),
        kv::Write::Txn(kv::Txn { conditions: vec![condition.clone()], ..Default::default() }),
    ];
    for write in revealing {
        assert_eq!(check(write.clone()), Err(Denied::Key(Action::Read, key())), "{write:?}");
    }
    let query = kv::Query::Txn(kv::ReadTxn { conditions: vec![condition], ..Default::default() });
    assert!(rights.native_query(&query).is_err());
}

#[test]
fn every_part_of_a_nested_txn_is_checked() {
    use mvcc::{Op, Txn};
    let policy = reader_of_r_and_writer_of_w();
    let rights = Rights::of(&policy, "u").expect("the user exists");
    let range = |key| Op::Range(mvcc::Range { keys: single(key), ..Default::default() });
    let put = |key, wants_previous| {
        Op::Put(mvcc::Put { key: single(key).key, value: None, lease: None, wants_previous })
    };
    let delete =
        |key, wants_previous| Op::DeleteRange(mvcc::DeleteRange { keys: single(key), wants_previous });
    let compare = |key| {
        let (relation, operand) = (mvcc::Relation::Equal, mvcc::Operand::Mod(0));
        Op::Txn(Txn {
            compares: vec![mvcc::Compare { keys: single(key), relation, operand }],
            ..Txn::default()
        })
    };
    let check = |op: &Op| {
        let inner = Op::Txn(Txn { then: vec![op.clone()], ..Txn::default() });
        rights.txn(&Txn { otherwise: vec![range("r"), inner], ..Txn::default() })
    };
    for op in [range("r"), compare("r"), put("w", false), delete("w", false)] {
        assert_eq!(check(&op), Ok(()), "{op:?}");
    }
    for op in
        [range("w"), compare("w"), put("r", false), put("w", true), delete("r", false), delete("w", true)]
    {
        assert!(check(&op).is_err(), "{op:?}");
    }
}

#[test]
fn a_hash_matches_only_its_password() {
    let hash = PasswordHash::new("secret", [b's'; 16]);
    assert!(hash.matches("secret") && !hash.matches("Secret"));
    assert_eq!(hash.hash[..8], [128, 48, 235, 114, 96, 243, 100, 60], "stored hashes must stay valid");
}

#[test]
fn format_1_stays_readable() {
    let parts: [&[u8]; 8] = [
        b"\x01\x07\0\0\0\0\0\0\0\0",
        &[0; 32],
        b"\x01\0\0\0\x01\0\0\0u\x02\0\0\0\0\0\0\0\x01",
        &[1; 16],
        &[2; 32],
        b"\x02\0\0\0\x01\0\0\0a\x01\0\0\0b",
        b"\x02\0\0\0\x01\0\0\0a\x01\0\0\0\x01\0\0\0k\0\0\0\0\x01",
        b"\x01\0\0\0b\0\0\0\0",
    ];
    assert_eq!(Policy::decode(&parts.concat()), Ok(granting(&[(single("k"), Permission::Write)])));
}

fn ranges() -> impl Strategy<Value = KeyRange> {
    (vec(0..3_u8, 1..3), vec(0..3_u8, 0..3))
        .prop_map(|(key, end)| KeyRange { key: key.into(), end: end.into() })
}

fn policies() -> impl Strategy<Value = Policy> {
    let permissions = prop::sample::select(vec![Permission::Read, Permission::Write, Permission::ReadWrite]);
    vec((ranges(), permissions), 0..10).prop_map(|grants| granting(&grants))
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(1000) })]

    #[test]
    fn a_range_is_permitted_if_each_of_its_keys_is(policy in policies(), asked in ranges()) {
        // Keys of up to three bytes include one in every gap between the bounds.
        let keys = (0..27_u8).flat_map(|n| (1..4).map(move |len| [n / 9, n / 3 % 3, n % 3][..len].to_vec()));
        let keys: Vec<_> = keys.filter(|key| asked.contains(key) || *key == asked.key).collect();
        let rights = Rights::of(&policy, "u").expect("the user exists");
        for action in [Action::Read, Action::Write] {
            let grants = policy.roles.values().flat_map(Role::granted);
            let grants: Vec<_> = grants.filter(|(_, permission)| permission.includes(action)).collect();
            let expected = keys.iter().all(|key| grants.iter().any(|(range, _)| range.contains(key)));
            prop_assert_eq!(rights.range(action, &asked).is_ok(), expected);
        }
    }

    #[test]
    fn only_the_exact_bytes_decode_to_a_policy(policy in policies(), at: usize, bit in 0..8_u8) {
        let mut bytes = policy.encode();
        let at = at % bytes.len();
        prop_assert_eq!(Policy::decode(&bytes), Ok(policy.clone()));
        prop_assert_eq!(Policy::decode(&bytes[..at]), Err(UnreadablePolicy));
        bytes[at] ^= 1_u8 << bit;
        prop_assert_ne!(Policy::decode(&bytes), Ok(policy));
    }

    #[test]
    fn only_the_exact_token_is_valid(user: String, generation: u64, expires_ms: u64, at: usize, other: char) {
        let (claims, secret) = (Claims { user, generation, expires_ms }, Secret([1; 32]));
        let token = claims.sign(&secret);
        let at = at % token.len();
        prop_assert_eq!(Claims::verify(&token, &secret), Some(claims));
        prop_assert_eq!(Claims::verify(&token, &Secret([2; 32])), None);
        prop_assert_eq!(Claims::verify(&token[..at], &secret), None);
        let changed = format!("{}{other}{}", &token[..at], &token[at + 1..]);
        prop_assert_eq!(Claims::verify(&changed, &secret).is_some(), changed == token);
    }
}

#[test]
fn a_hash_keeps_its_password_in_text_form_and_in_a_policy() {
    let long = "x".repeat(72);
    for (password, is_portable) in [("secret", true), (&long[..], false)] {
        let hash = PasswordHash::portable(password, [7; 16]);
        assert_eq!(hash.is_portable(), is_portable);
        assert_eq!(PasswordHash::of_text(&hash.to_text()).as_ref(), Some(&hash));
        assert!(
            hash.matches(password)
                && !hash.matches(&format!("{password}x"))
                && !hash.decoy().matches(password)
        );
        let policy = Change::AddUser { user: "a".into(), password: Some(hash) }.apply(&Policy::default());
        let policy = policy.expect("a new user");
        assert_eq!(Policy::decode(&policy.encode()), Ok(policy));
    }
    let text = PasswordHash::portable("secret", [7; 16]).to_text();
    assert_eq!(bcrypt::verify("secret", &text).ok(), Some(true));
    assert_eq!(PasswordHash::of_text(&text.replace("$10$", "$32$")), None);
}
