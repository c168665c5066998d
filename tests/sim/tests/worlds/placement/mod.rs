//! Scenarios with shards on some of the members.

mod calls;
mod healing;
mod moves;
mod replicas;
mod traffic;
mod verdicts;
