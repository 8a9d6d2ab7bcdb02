use super::*;
use crate::entry::path_of;

#[test]
fn patterns_match_as_documented() {
    let cases: [(&str, &[&str], &[&str]); 15] = [
        (".", &["a", ".a/b"], &[]),
        ("./dist/", &["dist", "dist/a/b", "./dist"], &["dist2", "a/dist"]),
        ("*.deb", &["a.deb", ".deb", "a.deb/b", "a.deb.deb"], &["a/b.deb", "a.debs"]),
        ("dist/*", &["dist/.a", "dist/a/b"], &["dist"]),
        ("dist/**", &["dist/a", "dist/a/b"], &["dist"]),
        ("**/*.xml", &["a.xml", "a/b/c.xml"], &["a/xml"]),
        ("a/**/**/b/**/c", &["a/b/c", "a/b/b/x/c/d"], &["a/c", "a/b", "b/c"]),
        ("a**b", &["ab", "axb"], &["a/b"]),
        ("?", &["a", "é"], &["ab"]),
        ("[a-cé]", &["b", "é"], &["d", "-"]),
        ("[!a-c]", &["d"], &["a"]),
        ("[]a-]", &["]", "a", "-"], &["b"]),
        (r"[\]\-x]", &["]", "-"], &["\\", "a"]),
        (r"\*\[", &["*["], &["a["]),
        ("{a,b}", &["{a,b}"], &["a"]),
    ];
    for (text, yes, no) in cases {
        let pattern = Pattern::parse(text).unwrap();
        assert!(yes.iter().all(|path| pattern.matches(path)) && !no.iter().any(|path| pattern.matches(path)), "{text}");
    }
    assert!(Pattern::parse("a?*.txt").unwrap().matches(path_of(b"a\xff\xc3.txt")));
}

#[test]
fn bad_patterns_say_what_is_wrong() {
    let cases = [
        ("", "empty"),
        ("/a", "relative"),
        ("a/../b", "`..`"),
        ("[a", "without `]`"),
        ("a\\", "at the end"),
        ("[z-a]", "backwards"),
    ];
    for (text, words) in cases.into_iter().chain([("[[:digit:]]", "[0-9]")]) {
        assert!(refused(Pattern::parse(text), words).is_bad_input());
    }
}

#[test]
fn patterns_that_would_backtrack_for_years_end() {
    assert!(!Pattern::parse(&format!("{}b", "*a".repeat(60))).unwrap().matches("a".repeat(250)));
    assert!(!Pattern::parse(&format!("{}b", "**/a/".repeat(60))).unwrap().matches("a/".repeat(200)));
}
