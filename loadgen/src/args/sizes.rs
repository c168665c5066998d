//! The option `--value-size`.
//!
//! ```text
//! 256                        fixed size
//! 64..1024                   uniform distribution over an inclusive range
//! zipfian:64..1024           zipfian distribution, in which small sizes are the most frequent
//! 64:90,1024:9,16384:1       sizes with weights
//! ```

use std::fmt;
use std::str::FromStr;

/// Maximum size of a value in distribKV.
pub const VALUE_BYTES_MAX: u32 = 1 << 20;
/// Maximum number of weighted sizes.
const SIZES_MAX: usize = 64;
/// Maximum weight of a size.
const WEIGHT_MAX: u32 = 1_000_000_000;
/// Accepted values, for error messages.
const SPELLINGS: &str = "256, 64..1024, zipfian:64..1024, or a list of sizes and weights as 64:90,1024:10";

/// Distribution of the value sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueSizes {
    /// All values have this size.
    Fixed(u32),
    /// All sizes of a range are equally likely.
    Uniform(SizeRange),
    /// Sizes of a range follow a zipfian distribution; small ones are the most frequent.
    Zipfian(SizeRange),
    /// Sizes with weights.
    Weighted(Vec<WeightedSize>),
}

/// An inclusive range of sizes in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeRange {
    pub min: u32,
    /// The largest; at least `min`.
    pub max: u32,
}

/// A size with its weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WeightedSize {
    /// Size in bytes.
    pub size: u32,
    /// Relative frequency.
    pub weight: u32,
}

impl ValueSizes {
    /// The smallest possible size.
    pub fn min(&self) -> u32 {
        match self {
            Self::Fixed(size) => *size,
            Self::Uniform(range) | Self::Zipfian(range) => range.min,
            Self::Weighted(sizes) => sizes.iter().map(|entry| entry.size).min().unwrap_or(0),
        }
    }

    /// The largest possible size.
    pub fn max(&self) -> u32 {
        match self {
            Self::Fixed(size) => *size,
            Self::Uniform(range) | Self::Zipfian(range) => range.max,
            Self::Weighted(sizes) => sizes.iter().map(|entry| entry.size).max().unwrap_or(0),
        }
    }
}

impl FromStr for ValueSizes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(range) = text.strip_prefix("zipfian:") {
            return Ok(Self::Zipfian(range_of(range)?));
        }
        if text.contains("..") {
            return Ok(Self::Uniform(range_of(text)?));
        }
        if text.contains(':') {
            return weighted(text);
        }
        Ok(Self::Fixed(size(text)?))
    }
}

fn size(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(size @ 0..=VALUE_BYTES_MAX) => Ok(size),
        Ok(_) => Err(format!("{text} is outside the range 0 to {VALUE_BYTES_MAX}")),
        Err(_) => Err(format!("'{text}' is not a size: {SPELLINGS}")),
    }
}

fn range_of(text: &str) -> Result<SizeRange, String> {
    let (min, max) = text.split_once("..").ok_or_else(|| format!("'{text}' is no range: {SPELLINGS}"))?;
    let min = size(min)?;
    let max = size(max)?;
    if min > max {
        return Err(format!("the range {text} ends before it starts"));
    }
    Ok(SizeRange { min, max })
}

fn weighted(text: &str) -> Result<ValueSizes, String> {
    let entry = |entry: &str| {
        let (bytes, weight) =
            entry.split_once(':').ok_or_else(|| format!("'{entry}' has no weight: {SPELLINGS}"))?;
        match weight.parse() {
            Ok(weight @ 1..=WEIGHT_MAX) => Ok(WeightedSize { size: size(bytes)?, weight }),
            Ok(_) | Err(_) => Err(format!("'{weight}' is not a weight from 1 to {WEIGHT_MAX}")),
        }
    };
    let sizes = text.split(',').map(entry).collect::<Result<Vec<_>, String>>()?;
    if sizes.len() > SIZES_MAX {
        return Err(format!("{} sizes exceed the maximum of {SIZES_MAX}", sizes.len()));
    }
    Ok(ValueSizes::Weighted(sizes))
}

impl fmt::Display for ValueSizes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(size) => write!(f, "{size}"),
            Self::Uniform(SizeRange { min, max }) => write!(f, "{min}..{max}"),
            Self::Zipfian(SizeRange { min, max }) => write!(f, "zipfian:{min}..{max}"),
            Self::Weighted(sizes) => {
                for (place, WeightedSize { size, weight }) in sizes.iter().enumerate() {
                    let comma = if place > 0 { "," } else { "" };
                    write!(f, "{comma}{size}:{weight}")?;
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing() {
        let max = |text: &str| {
            let sizes: ValueSizes = text.parse().expect(text);
            assert_eq!(sizes.to_string(), text);
            sizes.max()
        };
        assert_eq!([max("0"), max("256"), max("1048576")], [0, 256, 1 << 20]);
        assert_eq!([max("64..1024"), max("7..7"), max("zipfian:64..1024")], [1024, 7, 1024]);
        assert_eq!([max("64:90,16384:1,1024:9"), max("5:1")], [16384, 5]);
    }

    #[test]
    fn invalid_sizes() {
        let refused = [
            "",
            "x",
            "-1",
            "1048577",
            "64..",
            "..64",
            "9..8",
            "1...2",
            "64..1048577",
            "zipfian",
            "zipfian:64",
            "zipfian:9..8",
            "64:",
            "64:0",
            "64:x",
            ":5",
            "64:1,",
            "64:1,65",
            "64:1,,65:1",
            "64,65",
            "1:1000000001",
            "1048577:1",
        ];
        for text in refused {
            assert!(text.parse::<ValueSizes>().is_err(), "{text}");
        }
        let long = (0..65).map(|size| format!("{size}:1")).collect::<Vec<_>>().join(",");
        assert!(long.parse::<ValueSizes>().is_err());
    }
}
