//! A node's data on simulated disks that crash and lose or corrupt data: the log of a lane, and tables.

mod log_mem;
#[cfg(debug_assertions)]
mod log_model;

#[cfg(debug_assertions)]
mod log_crash;
#[cfg(debug_assertions)]
mod log_deletion;
#[cfg(debug_assertions)]
mod log_flip;
mod log_loss;
#[cfg(debug_assertions)]
mod log_marks;
mod log_scrub;
mod log_spare;
mod two_copy_file;
#[cfg(debug_assertions)]
mod recycle_crash;
#[cfg(debug_assertions)]
mod table_crash;
mod table_switch;
mod tables;
