//! Formats sizes for findings, advice and tables.

/// Formats a number of bytes.
#[must_use]
pub fn bytes_text(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut unit = 0;
    let mut whole = bytes;
    while whole >= 1024 && unit + 1 < UNITS.len() {
        whole /= 1024;
        unit += 1;
    }
    let tenths = (bytes >> (10 * unit.saturating_sub(1))) % 1024 * 10 / 1024;
    if unit > 0 && tenths > 0 && whole < 10 {
        return format!("{whole}.{tenths} {}", UNITS[unit]);
    }
    format!("{whole} {}", UNITS[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_have_a_suitable_unit() {
        let texts = [0, 1023, 1024, 1536, 8 << 20, 77 << 30, 5 << 40, 10 << 40].map(bytes_text);
        assert_eq!(texts, ["0 B", "1023 B", "1 KiB", "1.5 KiB", "8 MiB", "77 GiB", "5 TiB", "10 TiB"]);
    }
}
