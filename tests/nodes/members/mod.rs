//! Changes of members with real processes.

mod commands;
mod etcd_api;
mod first_starts;
pub mod fleet;
mod health;
mod journey;
pub mod keyspace_load;
mod mistakes;
mod stale_names;
mod strays;
