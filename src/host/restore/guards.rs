//! Refuses a restore that would expose protected keys, or take the clients of a running cluster.

use std::net::{SocketAddr, ToSocketAddrs as _};

use distribkv_cluster::config::Settings;
use distribkv_cluster::members::Keyspaces;
use distribkv_cluster::place::system_group;
use distribkv_edge::connection::accept::{BindError, bind};
use distribkv_edge::scope::port::Role;
use distribkv_env::Env;
use distribkv_state::auth::{Head, POLICY_KEY};

use super::error::RestoreError;
use super::progress::WorkCounter;
use super::replay::NewShard;
use super::survivor_catalog::Survivors;
use crate::host::start::setup::Setup;

/// A reason for [`unprotected`].
pub const UNRECORDED: &str = "it has users, but does not record whether their cluster had access control";

/// The error for a source whose access control may be lost, for this reason.
#[must_use]
pub fn unprotected(reason: &str) -> RestoreError {
    RestoreError::refused(format!(
        "{reason}, and the new cluster would need no login. Pass --allow-public to `kvserver restore`. To \
         protect the keys, then start the nodes with --root-password-file"
    ))
}

/// Fails if the system group has lost data, and the rest has access control off.
pub(super) async fn check_system_group<E: Env>(
    env: &E,
    settings: &Settings,
    survivors: &Survivors,
    counter: &WorkCounter<'_>,
) -> Result<(), RestoreError> {
    let (dir, shard) = (&settings.data_dir(), system_group(settings.cluster.shards));
    let Some(source) = survivors.shards.get(&shard) else { return Ok(()) };
    let (replay, report) = NewShard { env, settings, dir, shard, counter }.replay(source).await?;
    let head = replay.0.get(POLICY_KEY).await?.and_then(|stored| Head::decode(&stored).ok());
    if report.losses.is_empty() || head.is_some_and(|it| it.is_enabled()) {
        return Ok(());
    }
    Err(unprotected("the system group has lost data, which may have turned access control on"))
}

/// Where a node would serve the ports of its keyspaces. The default has no address.
#[derive(Clone, Debug, Default)]
pub struct ClientAddresses {
    addresses: Vec<SocketAddr>,
    port_offset: u16,
}

impl ClientAddresses {
    /// Resolves the listeners for clients. Blocks.
    #[must_use]
    pub fn of(setup: &Setup) -> Self {
        let listeners =
            setup.listeners.iter().filter(|(_, port)| matches!(port.role, Role::All | Role::Clients));
        let resolved = listeners.filter_map(|(place, _)| place.address()?.to_socket_addrs().ok());
        Self {
            addresses: resolved.flatten().collect(),
            port_offset: setup.settings.node.keyspace_port_offset,
        }
    }

    /// A node keeps trying to bind the port of a keyspace. So a copy would get it when the original restarts.
    ///
    /// # Errors
    /// Another program listens on the port of a keyspace.
    pub fn check_free(&self, keyspaces: &Keyspaces) -> Result<(), RestoreError> {
        for keyspace in keyspaces.restored_groups().into_values() {
            let Some(port) = keyspace.settings.port.and_then(|it| it.checked_add(self.port_offset)) else {
                continue;
            };
            if let Some(address) = self.taken(port) {
                return Err(RestoreError::refused(format!(
                    "{address}, the port of keyspace {}, is in use, and this copy would take it at the next \
                     restart of its owner. Stop the original cluster, restore with --without-ports, or pass \
                     another --keyspace-port-offset",
                    keyspace.name
                )));
            }
        }
        Ok(())
    }

    fn taken(&self, port: u16) -> Option<SocketAddr> {
        // This waits for the listener of a killed process, which outlives it by some milliseconds.
        self.addresses.iter().find_map(|listener| match bind(&listener.ip().to_string(), port, 1) {
            Err(BindError::InUse(address)) => Some(address),
            _ => None,
        })
    }
}
