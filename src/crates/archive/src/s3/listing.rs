//! Prepares a page of a listing for `object_store`, which refuses all of it for one key such as `a//b`.

use object_store::path::Path as ObjectPath;

/// Removes the entries whose keys no archive can have.
///
/// # Errors
/// The page would pass for the end of a listing, although objects may be missing.
pub fn without_foreign_keys(page: &str) -> Result<String, &'static str> {
    if !page.contains("<ListBucket") && !page.contains("<ListObjects") {
        return Err("the answer is no listing of S3; check AWS_ENDPOINT_URL");
    }
    if element(page, "IsTruncated") == Some("true")
        && element(page, "NextContinuationToken").is_none_or(str::is_empty)
    {
        return Err("the listing is truncated and has no continuation token; the server needs ListObjectsV2");
    }
    Ok(retain(&retain(page, "Contents", "Key"), "CommonPrefixes", "Prefix"))
}

/// The text of the first element with this name.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    xml.split_once(&format!("<{name}>"))?.1.split('<').next()
}

fn retain(page: &str, entry: &str, key: &str) -> String {
    let (start, end) = (format!("<{entry}>"), format!("</{entry}>"));
    let mut kept = String::with_capacity(page.len());
    for piece in page.split_inclusive(&end) {
        match piece.split_once(&start) {
            Some((before, entry)) if element(entry, key).is_some_and(is_foreign) => kept += before,
            _ => kept += piece,
        }
    }
    kept
}

fn is_foreign(escaped: &str) -> bool {
    let has_control = escaped.split("&#").skip(1).any(|rest| {
        let number = rest.split(';').next().unwrap_or_default();
        let code = number.strip_prefix('x').map_or_else(|| number.parse(), |it| u32::from_str_radix(it, 16));
        code.ok().and_then(char::from_u32).is_none_or(|it| it.is_ascii_control())
    });
    has_control || escaped.starts_with('/') || ObjectPath::parse(escaped).is_err()
}
