//! Native keys that expire, and counters.
//!
//! A key that must exist gets an hour, so a slow host fails no test. Only an early expiry is checked against
//! the clock.

mod calls;
mod clocks;
mod commands;
mod copies;
mod counters;
mod elapsed;
mod exports;
mod permissions;
mod space;
mod support;
pub mod upgrade;
