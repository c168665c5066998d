//! Test support: a server for the load generator, and complete runs against it.

mod etcd;
pub mod server;
mod watch;

mod audit_tests;
mod batch_tests;
mod clerk_tests;
mod compare_tests;
mod saturation_tests;
mod engine_tests;
mod fleet_tests;
mod kubernetes_tests;

pub use engine_tests::settings;
