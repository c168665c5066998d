//! Sizes in texts for people.

use std::fmt;

/// A number of bytes. It is displayed in the largest binary unit that it reaches, rounded down, and with one
/// decimal below 10: `1023 B`, `1.5 KiB`, `77 GiB`.
///
/// Progress lines use `{:#}`, whose largest unit is MiB, so that a long transfer moves visibly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size(pub u64);

impl fmt::Display for Size {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
        let units = if formatter.alternate() { &UNITS[..3] } else { &UNITS[..] };
        let power = (self.0.max(1).ilog(1024) as usize).min(units.len() - 1);
        let unit_bytes = 1_u64 << (10 * power);
        let whole = self.0 / unit_bytes;
        let tenths = self.0 % unit_bytes * 10 / unit_bytes;
        if whole < 10 && tenths > 0 {
            return formatter.pad(&format!("{whole}.{tenths} {}", units[power]));
        }
        formatter.pad(&format!("{whole} {}", units[power]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_have_a_suitable_unit() {
        let sizes = [0, 1023, 1024, 1536, 8 << 20, 77 << 30, 5 << 40, u64::MAX];
        let texts = sizes.map(|bytes| Size(bytes).to_string());
        assert_eq!(texts, ["0 B", "1023 B", "1 KiB", "1.5 KiB", "8 MiB", "77 GiB", "5 TiB", "16777215 TiB"]);
        assert_eq!(format!("{:>7}", Size(2048)), "  2 KiB");
        assert_eq!(format!("{:#} of {:#}", Size(1536), Size(12 << 30)), "1.5 KiB of 12288 MiB");
    }
}
