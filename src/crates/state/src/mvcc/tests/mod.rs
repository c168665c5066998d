//! Tests of the keyspace: random operations against a naive model, and cases that they rarely reach.

mod cases;
mod codec;
mod costs;
mod generate;
mod imports;
mod look_ahead;
mod mirrors;
mod pins;
mod model;
mod random;
mod replica;
mod spills;
mod values;
