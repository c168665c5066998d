//! Changes of members with real processes.

mod check_stop;
mod commands;
mod elastic;
mod etcd_api;
mod first_starts;
mod health;
mod journey;
pub mod keyspace_load;
mod lone_founder;
mod mistakes;
mod stale_names;
mod strays;
