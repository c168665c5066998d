//! Compares the etcd API of distribKV with that of a real etcd.
//!
//! A normal run replays recorded [`transcripts`] and needs no etcd. Recording them and the [`differential`]
//! test start the etcd server that `ETCD_BIN` names. The transcripts are those of etcd 3.7.4.
//! `tests/clients/README.md` has the command of the differential test.

mod call;
mod differential;
mod generator;
mod normalize;
pub mod schema;
mod servers;
mod transcripts;
