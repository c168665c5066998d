//! The priorities of lines in systemd's journal.
//!
//! The journal gives all output of a service the priority `info`, except for lines with a prefix such as
//! `<4>`, which it removes. See sd-daemon(3).

use std::os::fd::AsFd;

/// The priorities of syslog that distribKV uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    Error = 3,
    Warning = 4,
    Info = 6,
    Debug = 7,
}

impl Priority {
    /// Prefixes each line of a text, because each becomes an entry of the journal.
    #[must_use]
    pub fn prefix_lines(self, text: &str) -> String {
        let mut prefixed = String::with_capacity(text.len() + 3);
        for line in text.split_inclusive('\n') {
            prefixed.extend(['<', char::from(b'0' + self as u8), '>']);
            prefixed.push_str(line);
        }
        prefixed
    }
}

/// Whether an output stream goes to the journal. A process inherits systemd's variable even if its output is
/// redirected, so the device and the inode in it must be those of the stream.
pub fn is_journal(stream: impl AsFd) -> bool {
    let Ok(named) = std::env::var("JOURNAL_STREAM") else { return false };
    rustix::fs::fstat(stream).is_ok_and(|stat| named == format!("{}:{}", stat.st_dev, stat.st_ino))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_gets_the_prefix() {
        assert_eq!(Priority::Error.prefix_lines("panicked:\n<7>why\n"), "<3>panicked:\n<3><7>why\n");
        assert_eq!(Priority::Warning.prefix_lines("slow"), "<4>slow");
    }
}
