//! Creates the user root and turns on access control, for a root password in the settings.
//!
//! Invariants:
//! - The node serves no keys before this has ended.
//! - One write creates root and takes the first step of enabling, so any node can continue after a crash.
//! - If access control is on, nothing changes. Otherwise root gets the password, even if it has another:
//!   any client may have set that one.

use std::sync::Arc;
use std::time::Duration;

use distribkv_env::Env;
use distribkv_state::auth::{Change, Mode, ROOT};

use super::audit::log_own_change;
use super::{AccessError, NodeAccess, POLICY_KEY, PolicyStore, Stored};
use crate::keyspace::Store;

const LOG_TARGET: &str = "distribkv::edge::access";
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const STEP_INTERVAL: Duration = Duration::from_millis(100);

/// Ends the wait that [`NodeAccess::expect_root`] has begun.
pub async fn create_root(env: impl Env, store: impl Store, node: Arc<NodeAccess>, password: String) {
    while !node.policy().is_some_and(|own| own.policy.is_enabled()) {
        match step(&PolicyStore::new(&env, &store, &node, env.now() + STEP_TIMEOUT), &node, &password).await {
            Ok(true) => break,
            Ok(false) => {}
            Err(error) => tracing::debug!(target: LOG_TARGET, %error, "cannot create root, retrying"),
        }
        env.sleep(STEP_INTERVAL).await;
    }
    node.end_wait_for_root();
}

/// Returns whether nothing is left to do.
async fn step<E: Env, S: Store>(
    store: &PolicyStore<'_, E, S>,
    node: &NodeAccess,
    password: &str,
) -> Result<bool, AccessError> {
    let Stored { policy, written_at } = store.read().await?;
    let has_root_certificate = true;
    let has_root = policy.users.contains_key(ROOT);
    let is_first_step = policy.mode == Mode::Off || !has_root;
    let changes = match policy.mode {
        Mode::On => return Ok(true),
        _ if is_first_step => {
            let (user, password) = (ROOT.into(), store.hash(password.into()).await?);
            vec![
                match has_root {
                    true => Change::SetPassword { user, password },
                    false => Change::AddUser { user, password: Some(password) },
                },
                Change::GrantRole { user: ROOT.into(), role: ROOT.into() },
                Change::PrepareEnable { has_root_certificate },
            ]
        }
        _ if !store.wait_for_linked_nodes(policy.revision).await.is_empty() => return Ok(false),
        _ => vec![Change::Enable { has_root_certificate, secret: node.new_secret() }],
    };
    let next = changes.iter().try_fold((*policy).clone(), |policy, change| change.apply(&policy));
    store.put(POLICY_KEY, next.map_err(AccessError::Refused)?.encode_head(), Some(written_at)).await?;
    match (is_first_step, has_root) {
        (true, true) => log_own_change("UserChangePassword", Some(ROOT)),
        (true, false) => log_own_change("UserAdd", Some(ROOT)),
        (false, _) => log_own_change("AuthEnable", None),
    }
    Ok(false)
}
