//! Sizes: a number of bytes, or a number with a unit. As in du, GB is a power of 1000, and G and GiB are
//! powers of 1024.

/// Parses a size, and returns its bytes.
///
/// # Errors
/// The text is no size, or the size does not fit into 63 bits.
pub fn parse(text: &str) -> Result<u64, String> {
    bytes_of(&text.trim().to_ascii_lowercase())
        .filter(|bytes| i64::try_from(*bytes).is_ok())
        .ok_or_else(|| format!("{text:?} is neither a number of bytes nor a size such as 2GiB or 500MB"))
}

fn bytes_of(text: &str) -> Option<u64> {
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let power = |letter: &u8| Some(b"kmgt".iter().position(|it| it == letter)? as i32 + 1);
    let factor = match unit.trim_start().as_bytes() {
        [] | [b'b'] => return number.parse().ok(),
        [letter, b'b'] => 1000_f64.powi(power(letter)?),
        [letter] | [letter, b'i'] | [letter, b'i', b'b'] => 1024_f64.powi(power(letter)?),
        _ => return None,
    };
    Some((number.parse::<f64>().ok()? * factor).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_and_decimal_units() {
        let sizes = ["2GiB", "500MB", "8G", "1.5 ki", "4096", "7B", "0", "9007199254740993"].map(parse);
        assert_eq!(sizes, [2 << 30, 500_000_000, 8 << 30, 1536, 4096, 7, 0, (1 << 53) + 1].map(Ok));
        for bad in ["", "G", "-1G", "1.5", "1,5G", "2X", "1e3", "99999999TiB", "1ä"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
