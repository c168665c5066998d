//! Parsers for what users write in flags, settings files and environment variables. All programs share them,
//! so that a value means the same everywhere.

pub mod address;
pub mod duration;
pub mod password;
pub mod path;
pub mod size;
pub mod text;
