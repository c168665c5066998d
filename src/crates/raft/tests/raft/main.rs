//! Whole Raft groups in memory: golden scripts, random schedules, exhaustive searches, and planted bugs.

mod exhaustive;
mod fuzz;
mod harness;
mod moves;
#[cfg(debug_assertions)]
mod planted;
mod scripts;
mod witness;
