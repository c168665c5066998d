//! Scenarios with shards on some of the members.

mod calls;
mod moves;
mod replicas;
