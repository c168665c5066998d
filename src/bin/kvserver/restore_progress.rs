//! The progress lines of a long restore.

use std::time::Duration;

use distribkv::host::restore::progress::Work;
use distribkv_archive::progress::Progress;
use distribkv_base::size::Size;

use crate::event::Event;
use crate::output;

const INTERVAL: Duration = Duration::from_secs(2);

pub fn start_progress() -> Progress {
    Progress::every(INTERVAL, |text| {
        output::stderr().last_line(Event::info("progress", &format!("kvserver restore: {text}")));
    })
}

pub fn text_of_work(Work { verified_bytes, entries, copied_bytes }: Work) -> String {
    let copied = format!("copied {:#}", Size(copied_bytes));
    if verified_bytes == 0 && entries == 0 {
        return copied;
    }
    format!("verified {:#}, applied {entries} log entries, {copied}", Size(verified_bytes))
}
