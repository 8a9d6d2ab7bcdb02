//! The headers of a download: those that keep a browser from showing it, and ranges (RFC 9110, section 14).

use std::{fmt::Write as _, ops::Range};

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};

/// Headers that make a browser save a file. Jobs write these files, and one that is rendered as HTML could read the
/// dashboard's API key.
pub fn attachment(name: &str) -> HeaderMap {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~+".contains(&byte);
    let mut plain = String::new();
    let mut encoded = String::new();
    for byte in name.bytes() {
        plain.push(if is_plain(byte) { byte.into() } else { '_' });
        let _ = if is_plain(byte) { encoded.write_char(byte.into()) } else { write!(encoded, "%{byte:02X}") };
    }

    HeaderMap::from_iter([
        (header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream")),
        (header::CONTENT_DISPOSITION, value(format!("attachment; filename=\"{plain}\"; filename*=UTF-8''{encoded}"))),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox; default-src 'none'")),
        (header::CACHE_CONTROL, HeaderValue::from_static("private, no-cache")),
    ])
}

pub fn value(ascii: String) -> HeaderValue {
    ascii.try_into().expect("the text is printable ASCII")
}

/// The part of a file that a request asks for.
#[derive(Debug, PartialEq, Eq)]
pub enum RequestedRange {
    Whole,
    Part(Range<u64>),
    /// The client's cached copy is current.
    NotModified,
    /// The range starts after the file's end.
    Unsatisfiable,
}

/// Evaluates the conditional and range headers. Multiple or malformed ranges select the whole file.
pub fn requested_range(headers: &HeaderMap, etag: &str, size: u64) -> RequestedRange {
    let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let mut known = text(header::IF_NONE_MATCH).unwrap_or_default().split(',').map(str::trim);
    if known.any(|known| known == "*" || known.trim_start_matches("W/") == etag) {
        return RequestedRange::NotModified;
    }

    let range = text(header::RANGE).filter(|_| text(header::IF_RANGE).is_none_or(|known| known == etag));
    match range.and_then(|range| parse_range(range, size)) {
        Some(range) if range.is_empty() => RequestedRange::Unsatisfiable,
        Some(range) => RequestedRange::Part(range),
        None => RequestedRange::Whole,
    }
}

fn parse_range(text: &str, size: u64) -> Option<Range<u64>> {
    match text.strip_prefix("bytes=")?.trim().split_once('-')? {
        ("", suffix) => Some(size.saturating_sub(suffix.parse().ok()?)..size),
        (first, "") => Some(first.parse().ok()?..size),
        (first, last) => {
            let first: u64 = first.parse().ok()?;
            let last: u64 = last.parse().ok()?;
            (first <= last).then(|| first..last.saturating_add(1).min(size))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_and_conditions() {
        for (headers, expected) in [
            (&[("range", "bytes=2-4")][..], RequestedRange::Part(2..5)),
            (&[("range", "bytes=2-")], RequestedRange::Part(2..10)),
            (&[("range", "bytes=-3")], RequestedRange::Part(7..10)),
            (&[("range", "bytes=-30")], RequestedRange::Part(0..10)),
            (&[("range", "bytes=9-18446744073709551615")], RequestedRange::Part(9..10)),
            (&[("range", "bytes=10-")], RequestedRange::Unsatisfiable),
            (&[("range", "bytes=-0")], RequestedRange::Unsatisfiable),
            (&[("range", "bytes=4-2")], RequestedRange::Whole),
            (&[("range", "bytes=0-1,4-5")], RequestedRange::Whole),
            (&[("range", "bytes=2-"), ("if-range", "\"a\"")], RequestedRange::Part(2..10)),
            (&[("range", "bytes=2-"), ("if-range", "\"b\"")], RequestedRange::Whole),
            (&[("if-none-match", "\"b\", W/\"a\"")], RequestedRange::NotModified),
            (&[("if-none-match", "\"b\"")], RequestedRange::Whole),
        ] {
            let map = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            assert_eq!(requested_range(&map, "\"a\"", 10), expected, "{headers:?}");
        }
    }

    #[test]
    fn no_name_breaks_out_of_its_header() {
        assert_eq!(
            attachment("ñ\"\r\n.html")[header::CONTENT_DISPOSITION],
            "attachment; filename=\"_____.html\"; filename*=UTF-8''%C3%B1%22%0D%0A.html"
        );
    }
}
