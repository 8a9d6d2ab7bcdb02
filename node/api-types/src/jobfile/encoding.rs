//! Decodes the bytes of a job file, also in the encodings that editors on Windows and PowerShell write.
//!
//! A byte order mark identifies a file in UTF-16. Nothing identifies a file in an older code page, so its encoding
//! would be a guess. Such a file is rejected, and the error names the first byte that is not UTF-8.

use super::JobFileError;

/// Decodes a file, and converts CR LF to LF.
///
/// # Errors
/// The file is neither UTF-8 nor UTF-16.
pub fn decode(bytes: &[u8]) -> Result<String, JobFileError> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        // UTF-16 without a byte order mark. A job file begins with an ASCII character, so the position of the zero byte
        // gives the byte order.
        [first, 0, ..] if *first > 0 => utf16(bytes, u16::from_le_bytes)?,
        [0, second, ..] if *second > 0 => utf16(bytes, u16::from_be_bytes)?,
        _ => utf8(bytes)?.to_owned(),
    };
    Ok(text.strip_prefix('\u{feff}').unwrap_or(&text).replace("\r\n", "\n"))
}

fn utf8(bytes: &[u8]) -> Result<&str, JobFileError> {
    std::str::from_utf8(bytes).map_err(|error| {
        let before = &bytes[..error.valid_up_to()];
        let byte = bytes[error.valid_up_to()];
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        JobFileError::Syntax(format!(
            "line {line} has the byte 0x{byte:02x}, which is not UTF-8: the file is in another encoding, for example \
             Windows-1252; save it as UTF-8"
        ))
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, JobFileError> {
    let damaged =
        || JobFileError::Syntax("the file is malformed UTF-16: save it again, preferably as UTF-8".to_owned());
    let (pairs, rest) = bytes.as_chunks::<2>();
    if !rest.is_empty() {
        return Err(damaged());
    }
    let units = pairs.iter().map(|pair| unit(*pair));
    char::decode_utf16(units).collect::<Result<_, _>>().map_err(|_| damaged())
}

/// Changes CR LF to LF in a script whose lines all end with CR LF, because the program that wrote the job file has
/// probably added the CRs. If any line ends with LF alone, the CRs are intended, and the script stays as it is.
pub fn script(content: String) -> String {
    let is_all_crlf = !content.is_empty() && content.matches('\n').count() == content.matches("\r\n").count();
    if is_all_crlf { content.replace("\r\n", "\n") } else { content }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name = \"Grüße\"\n[command]\n";

    #[test]
    fn whatever_windows_saves_is_the_same_text() {
        let windows = TEXT.replace('\n', "\r\n");
        let wide = |bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
        let little = wide(u16::to_le_bytes);
        let big = wide(u16::to_be_bytes);
        for bytes in [
            TEXT.as_bytes().to_vec(),
            windows.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", windows.as_bytes()].concat(),
            [b"\xff\xfe", &*little].concat(),
            [b"\xfe\xff", &*big].concat(),
            little,
            big,
        ] {
            assert_eq!(decode(&bytes).unwrap(), TEXT, "{:?}", &bytes[..8]);
        }
    }

    #[test]
    fn another_encoding_is_refused_with_its_place() {
        let why = decode(b"a = 1\nb = \"Gr\xfc\xdfe\"\n").unwrap_err().to_string();
        assert!(why.starts_with("line 2 has the byte 0xfc") && why.contains("UTF-8"), "{why}");
        assert!(decode(b"\xff\xfea").unwrap_err().to_string().contains("UTF-16"));
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn a_script_keeps_the_returns_that_are_meant() {
        assert_eq!(script("a\r\nb\r\n".to_owned()), "a\nb\n");
        assert_eq!(script("a\nb\r\n".to_owned()), "a\nb\r\n");
        assert_eq!(script("a\r".to_owned()), "a\r");
    }
}
