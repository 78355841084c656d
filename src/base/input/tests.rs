//! Accepted spellings and their values, and refused input with its message.
//!
//! Durations, sizes and rates are in `tests/fixtures/typed-values.json`, which the CLI's tests run.

use std::path::Path;

use super::*;

fn assert_refused<T: std::fmt::Debug>(parse: impl Fn(&str) -> Result<T, String>, cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let message = parse(text).expect_err(text);
        assert!(message.contains(expected), "{text}: {message}");
    }
}

#[test]
fn times() {
    for text in [
        "2030-01-31T08:00:00Z",
        "2030-01-31 08:00:00 UTC",
        "2030-01-31 08:00 gmt",
        "2030-01-31 09:00:00 +01:00",
        "2030-01-31 03:00:00 -0500",
        "2030-01-31 08:00:00 +0000 UTC",
    ] {
        assert_eq!(timestamp(text).map(|at| at.to_string()).as_deref(), Ok("2030-01-31T08:00:00Z"), "{text}");
    }
    let missing = "time zone is missing";
    assert_refused(timestamp, &[("2030-01-31", missing), ("2030-01-31T08:00:00", missing), ("01/02/2030", "such as")]);
}

#[test]
fn addresses() {
    for (text, expected) in [
        ("localhost", "localhost:7411"),
        (" HTTP://10.0.0.1:80/ ", "10.0.0.1:80"),
        ("node_1.example:1/", "node_1.example:1"),
        ("::1", "[::1]:7411"),
        ("[::1]", "[::1]:7411"),
        ("[::1]:9", "[::1]:9"),
    ] {
        assert_eq!(address(text, CLIENT_PORT).as_deref(), Ok(expected));
    }
    let form = "HOST:PORT";
    let refused = [("", form), ("7411", form), (":1", form), ("a:65536", form), ("a:1/q", form), ("a b", form)];
    assert_refused(|text| address(text, CLIENT_PORT), &refused);
    assert_refused(|text| address(text, CLIENT_PORT), &[("https://a", "TLS"), ("::1:7411", "brackets")]);
}

#[test]
fn booleans() {
    assert_eq!(["TRUE", "yes", "Off", "0"].map(boolean), [true, true, false, false].map(Ok));
    assert_refused(boolean, &[("maybe", "true or false")]);
}

#[test]
fn files_are_normalized_or_refused_with_the_cause() {
    let decode = |bytes: &[u8]| TextFile::decode("f", bytes).map(|file| file.text().to_owned());
    for bytes in [&b"a\nb\n"[..], b"\xef\xbb\xbfa\r\nb\r\n", b"a\rb\r"] {
        assert_eq!(decode(bytes).as_deref(), Ok("a\nb\n"));
    }
    for (bytes, expected) in [
        (&b"\xff\xfea\0"[..], "f, line 1: input is not valid UTF-8 at byte 1; save it as UTF-8"),
        (b"a\0b\0c\0", "f, line 1: input contains NUL at byte 2; save it as UTF-8"),
        (b"a\ncaf\xe9", "f, line 2: input is not valid UTF-8 at byte 4; save it as UTF-8"),
    ] {
        assert_eq!(decode(bytes).unwrap_err().to_string(), expected);
    }
}

#[cfg(unix)]
#[test]
fn endless_input_is_refused_by_size() {
    assert!(read_bytes(Path::new("/dev/zero"), 1024).unwrap_err().message.contains("too large"));
}

#[test]
fn toml_errors_have_a_line_and_a_bounded_excerpt() {
    let long = "x".repeat(100_000);
    for text in [format!("a = 1\nb = \"{long}\" c"), format!("a = 1\nb = \"{long}\"")] {
        let file = TextFile::decode("f", text.as_bytes()).unwrap();
        let error = file.toml::<std::collections::BTreeMap<String, u32>>().unwrap_err();
        assert!(error.line == Some(2) && error.message.len() < 1000, "{error}");
    }
}

#[test]
fn keys_have_lines() {
    let file = TextFile::decode("f", b"[q.a]\nx = 1\n[q.b]\n\ny = { z = 1 }\n[[w]]\n[[w]]\nn = 1\n").unwrap();
    let paths: [&[&str]; 6] =
        [&["q", "a", "x"], &["q", "b", "y", "z"], &["q", "b", "absent"], &["w", "1"], &["w", "1", "n"], &["absent"]];
    assert_eq!(paths.map(|path| file.line_of(path)), [Some(2), Some(5), Some(3), Some(7), Some(8), None]);
}

#[test]
fn lines_keep_their_numbers() {
    let read = |bytes: &[u8], raw| -> Result<Vec<_>, Error> { Lines::new("f", bytes, 8).raw(raw).utf8().collect() };
    let input = "\u{feff}a\r\n \r\n\n b ".as_bytes();
    assert_eq!(read(input, false).unwrap(), [(1, "a".into()), (4, " b ".into())]);
    let raw = [(1, "\u{feff}a\r".into()), (2, " \r".into()), (3, String::new()), (4, " b ".into())];
    assert_eq!(read(input, true).unwrap(), raw);
    for (bytes, expected) in [
        (&b"\xff\xfea\0\n\0"[..], "f: line 1: input is not valid UTF-8"),
        (b"a\n\0b", "f, line 2: input contains NUL at byte 1"),
        (b"12345678\r\n123456789", "f, line 2: line is longer"),
        (b"a\rb\r", "f, line 1: lines end with CR"),
        (b"\n\xe9", "f, line 2: input is not valid UTF-8"),
    ] {
        let message = read(bytes, false).unwrap_err().to_string();
        assert!(message.starts_with(expected), "{message}");
    }
}

#[test]
fn a_line_that_is_too_long_does_not_affect_the_next() {
    let lines = Lines::new("f", &b"1234\n12345\n12345678901234567890\nnext\n1234567890"[..], 4);
    let numbers: Vec<_> = lines.map(|line| line.map(|line| line.number).map_err(|error| error.line)).collect();
    assert_eq!(numbers, [Ok(1), Err(Some(2)), Err(Some(3)), Ok(4), Err(Some(5))]);
}

#[test]
fn quoted_values_are_one_short_line() {
    assert_eq!(escape("é\n\u{1b}\u{202e}\\"), "é\\n\\u{1b}\\u{202e}\\");
    assert_eq!(quote(&"é".repeat(1000)).chars().count(), EXCERPT_CHARS + 3);
}

#[test]
fn times_can_be_pasted_from_the_console() {
    for text in ["2030-01-31 08:00:00 UTC", "2030-01-31 13:30:00 UTC+5:30", "2030-01-30 22:00:00 UTC-10"] {
        assert_eq!(super::timestamp(text).unwrap().to_string(), "2030-01-31T08:00:00Z");
    }
    assert!(super::timestamp("2030-01-31 08:00:00 UTC+").is_err());
}
