//! The parts that several commands use. None of them knows a command.

pub mod archivers;
pub mod backup_target;
pub mod catalog;
pub mod connection;
pub mod context;
pub mod dialog;
pub mod escape;
pub mod failure;
pub mod forwards;
pub mod groups;
pub mod hint;
pub mod input;
pub mod json;
pub mod keys;
pub mod partial;
pub mod placement;
pub mod print;
pub mod retries;
pub mod scan;
pub mod signals;
pub mod source;
pub mod table;
pub mod times;
pub mod uploads;
pub mod values;
