//! Finds the line of a failure message that names the error, and masks the parts that vary between packages.
//!
//! A message can be a program's whole error output, with its start or its middle cut off.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::Regex;

use crate::api::text::cut;

pub const PATTERN_BYTES: usize = 200;

/// The lines that can follow a heading in a summary.
const MAX_DETAILS: usize = 3;
const CAUSE_PREFIXES: [&str; 2] = ["Caused by: ", "[cause]: "];
/// A short number after one of these words is a status.
const STATUS_WORDS: &[&str] =
    &["status", "statuscode", "status_code", "code", "exit", "exitcode", "exit_code", "exited", "signal", "curl"];
/// A number from 400 to 599 after a word that contains one of these is a status.
const HTTP_WORDS: &[&str] =
    &["http", "status", "api", "respon", "returned", "answered", "replied", "failed", "got", "occurred", "smtp"];
/// A quoted or assigned value after one of these words is data. Others, such as the names of keys, tell errors apart.
const DATA_WORDS: &[&str] = &[
    "id",
    "user",
    "username",
    "account",
    "customer",
    "tenant",
    "order",
    "file",
    "directory",
    "entry",
    "value",
    "data",
    "string",
    "float",
    "parsing",
    "base",
];
const DATE_WORDS: &[&str] = &[
    "Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun", "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep",
    "Oct", "Nov", "Dec",
];
const FILE_TYPES: &[&str] = &["csv", "docx", "gif", "gz", "jpeg", "jpg", "mp4", "pdf", "png", "txt", "xlsx", "zip"];

static ERROR_WORDS: LazyLock<Regex> = LazyLock::new(|| {
    let words = "error|fatal|failed|cannot|could not|unable|denied|refused|invalid|not found|no such|timed out";
    Regex::new(&format!(r"(?i-u)\b(?:{words}|(?:http|returned) [45]\d\d)\b|^curl: ")).expect("a valid regex")
});
static HTTP_STATUS: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?-u) returned HTTP \d{3}$").expect("a valid regex"));
static COLOUR: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\x1b\[[0-9;:]*m").expect("a valid regex"));
static MARKUP: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?s)<style.*?</style>|<script.*?</script>|<[^>]*>").expect("a valid regex"));
static NO_ERROR: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"(?i-u)\b(?:0 failed|no error|(?:error|failed)"?[:=] ?(?:null|<?nil|none|false|0)\b|error"?[:=] ?"")"#)
        .expect("a valid regex")
});
static NOISE: LazyLock<Regex> = LazyLock::new(|| {
    let levels = r#"\b(?:DEBUG|INFO|WARN|WARNING)\b|\blevel"?[:=] ?"?(?:trace|debug|info|warn|[1-4]0\b)"#;
    Regex::new(&format!(r"(?-u){levels}|[Ww]arning:|^(?:\++ |exit status |Node\.js v|\(Use `node)"))
        .expect("a valid regex")
});

/// The line that names the error that was thrown, without its causes.
pub fn summary(error: &str) -> Cow<'_, str> {
    match without_colours(error) {
        Cow::Borrowed(error) => summarize(error, thrown_line),
        Cow::Owned(error) => summarize(&error, thrown_line).into_owned().into(),
    }
}

/// Removes the codes with which a program colours its output for a terminal.
pub fn without_colours(text: &str) -> Cow<'_, str> {
    COLOUR.replace_all(text, "")
}

/// A JSON or HTML response on one line, because its first line is the same for every error.
fn flattened(body: &str) -> Option<String> {
    match body.trim_start().chars().next()? {
        '{' | '[' => Some(as_displayed(body)),
        '<' => Some(as_displayed(&MARKUP.replace_all(body, " "))),
        _ => None,
    }
}

/// The line that `choose` picks. If that is only a heading, its details follow.
fn summarize<'a>(error: &'a str, choose: fn(&[&'a str]) -> &'a str) -> Cow<'a, str> {
    let error = error.trim();
    if !error.contains('\n') {
        return error.into();
    }
    let lines = lines_of(error);
    let line = choose(&lines);
    // `wharf work --url` puts the application's response below the status.
    if let Some((first, body)) =
        error.split_once('\n').filter(|(first, _)| *first == line && HTTP_STATUS.is_match(first))
    {
        return format!("{first}: {}", flattened(body).map_or_else(|| summarize(body, choose), Cow::from)).into();
    }
    // A progress meter redraws its line.
    let mut summary = Cow::from(line.rsplit('\r').next().unwrap_or(line));
    let below = lines.iter().filter(|other| other.as_ptr() > line.as_ptr()).map(|other| other.trim());
    let mut details =
        below.take_while(|other| !other.starts_with("Traceback ")).filter(|other| !other.starts_with("at "));
    if line.starts_with("AggregateError")
        && let Some(member) = details.clone().find(|other| starts_with_exception(other))
    {
        return format!("{summary} {member}").into();
    }
    for _ in 0..MAX_DETAILS {
        if summary.ends_with(':')
            && let Some(detail) = details.next()
        {
            summary = format!("{summary} {detail}").into();
        }
    }
    summary
}

/// Truncates to `limit` bytes. If that would cut the root cause, it keeps the thrown error's line and the text around the cause.
pub fn shortened(error: String, limit: usize) -> String {
    let lines = if error.len() > limit { lines_of(&error) } else { Vec::new() };
    if lines.is_empty() {
        return cut(error, limit);
    }
    let offset = |line: &str| line.as_ptr().addr() - error.as_ptr().addr();
    let (thrown, line) = (thrown_line(&lines), error_line(&lines));
    let at = offset(line);
    if at + line.len() <= limit / 2 {
        return cut(error, limit);
    }
    let head = if offset(thrown) < at { cut(thrown.to_owned(), limit / 4) + "\n" } else { String::new() };
    let rest = limit.saturating_sub(head.len());
    // The frames on both sides of the line identify it.
    let earliest = at.saturating_sub(rest / 2).min(error.len() - rest);
    let start = lines.iter().map(|line| offset(line)).find(|start| *start >= earliest).unwrap_or(at).min(at);
    let head = if offset(thrown) < start { head } else { String::new() };
    cut(head + &error[start..], limit)
}

fn lines_of(error: &str) -> Vec<&str> {
    error.lines().filter(|line| !line.trim_end().is_empty()).collect()
}

/// The error that wraps the root cause, if the message still has it. There must be at least one line.
fn thrown_line<'a>(mut lines: &[&'a str]) -> &'a str {
    loop {
        let line = error_line(lines);
        let at = lines.iter().rposition(|whole| whole.as_ptr() <= line.as_ptr()).unwrap_or_default();
        if without_cause_prefix(lines[at]).is_none() || !lines[..at].iter().any(|above| is_sentence(above)) {
            return line;
        }
        lines = &lines[..at];
    }
}

fn without_cause_prefix(line: &str) -> Option<&str> {
    CAUSE_PREFIXES.iter().find_map(|prefix| line.trim_start().strip_prefix(prefix))
}

/// The line that names the error, or its root cause in Java and Node.js. There must be at least one line.
fn error_line<'a>(lines: &[&'a str]) -> &'a str {
    let line = python_exception(lines).or_else(|| panic_message(lines)).or_else(|| stack_header(lines));
    line.or_else(|| log_line(lines)).unwrap_or(lines[0]).trim()
}

fn is_indented(line: &str) -> bool {
    line.starts_with([' ', '\t'])
}

fn is_exception_type(word: &str) -> bool {
    word.ends_with("Error") || word.ends_with("Exception")
}

fn starts_with_exception(line: &str) -> bool {
    line.split([':', ' ']).next().is_some_and(is_exception_type)
}

/// The exception after the last frame of a traceback.
fn python_exception<'a>(lines: &[&'a str]) -> Option<&'a str> {
    // The Python SDK puts the exception first.
    let is_class = |line: &str| {
        line.split(':').next().is_some_and(|name| {
            name.chars().all(|c| c.is_alphanumeric() || c == '_') && lines[1..].iter().any(|later| later.contains(name))
        })
    };
    if matches!(lines, [first, second, ..] if (starts_with_exception(first) || is_class(first)) && second.starts_with("Traceback "))
    {
        return Some(lines[0]);
    }
    // The members of an exception group have a margin.
    let inner = |line: &&'a str| line.trim_start().strip_prefix("| ").unwrap_or(line);
    let frame = lines.iter().rposition(|line| inner(line).trim_start().starts_with("File \""))?;
    lines[frame + 1..].iter().map(inner).find(|line| {
        let name = line.split(':').next().unwrap_or_default();
        name.contains(char::is_alphabetic) && name.chars().all(|c| c.is_alphanumeric() || "._<>".contains(c))
    })
}

/// The first panic of a Go or Rust program.
fn panic_message<'a>(lines: &[&'a str]) -> Option<&'a str> {
    lines.iter().enumerate().find_map(|(at, line)| {
        if line.starts_with("thread '") && line.contains(" panicked at ") {
            return lines.get(at + usize::from(line.ends_with(':'))).copied();
        }
        (line.starts_with("panic: ") || line.starts_with("fatal error: ")).then_some(*line)
    })
}

/// The exception above the last stack trace of Java or Node, which is the root cause.
fn stack_header<'a>(lines: &[&'a str]) -> Option<&'a str> {
    let header = |line: &&'a str| {
        let cause = without_cause_prefix(line).or_else(|| line.trim_start().strip_prefix("Uncaught "));
        let uncaught = || Some(line.strip_prefix("Exception in thread \"")?.split_once("\" ")?.1);
        cause.or_else(uncaught).or_else(|| starts_with_exception(line).then_some(*line))
    };
    let frame = lines.iter().rposition(|line| is_indented(line) && line.trim_start().starts_with("at "))?;
    let mut above = lines[..frame].iter().rev();
    above.clone().find_map(header).or_else(|| above.find(|line| is_sentence(line)).copied())
}

fn is_sentence(line: &str) -> bool {
    !line.starts_with([' ', '\t', '<', '{']) && !line.starts_with("at ") && line.contains(char::is_alphabetic)
}

/// Without a stack trace: the first line that reads like an error, or else the last line.
fn log_line<'a>(lines: &[&'a str]) -> Option<&'a str> {
    let mut lines = lines.iter().copied().filter(|line| !is_indented(line) && !NOISE.is_match(line));
    let error =
        lines.clone().find(|line| starts_with_exception(line) || ERROR_WORDS.is_match(&NO_ERROR.replace_all(line, "")));
    error
        .or_else(|| lines.clone().rfind(|line| is_sentence(line)))
        .or_else(|| lines.rfind(|line| line.starts_with("{\"")))
}

/// The line that names the root cause, with `#` in place of ids, numbers, addresses and paths. Exception types and statuses remain.
pub fn pattern(error: &str) -> String {
    as_displayed(&masked(error))
}

/// Text as a browser shows it, so that a copy of a pattern selects its group.
pub fn as_displayed(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || wharf_base::input::is_unprintable(c));
    words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
}

fn masked(error: &str) -> String {
    let summary = summarize(error, error_line);
    let mut rest = &*summary;
    let mut pattern = String::with_capacity(rest.len().min(PATTERN_BYTES));
    // The last word that can say what the next token is.
    let mut context = "";
    while let Some(first) = rest.chars().next().filter(|_| pattern.len() < PATTERN_BYTES) {
        if let Some(colour) = rest.strip_prefix("\x1b[") {
            rest = colour.split_once(|c: char| c.is_ascii_alphabetic()).unwrap_or_default().1;
            continue;
        }
        let (token, after) = rest.split_at(token_len(rest));
        if token.is_empty() {
            let opens_data = is_quote(first) && pattern.ends_with([' ', '=', ':']) && introduces_data(context);
            pattern.push(first);
            if is_unspaced(first) {
                context = "";
            }
            rest = &rest[first.len_utf8()..];
            if opens_data && let Some(end) = rest.find(first) {
                pattern.push('#');
                (rest, context) = (&rest[end..], "");
            }
            continue;
        }
        if is_status(context, token, after)
            || is_significant_argument(context, &pattern, token)
            || is_type_or_code(token, pattern.is_empty() && after.starts_with(':'))
        {
            pattern.push_str(token);
        } else if let Some((scheme, address)) = token.split_once("://") {
            let host = address.split(['/', '?', '#']).next().and_then(|host| host.rsplit('@').next());
            push_words(&mut pattern, scheme);
            pattern.push_str("://");
            push_words(&mut pattern, host.unwrap_or_default());
            pattern.push_str("/#");
        } else if is_address(token) || is_in_date(token, after) || (pattern.ends_with('=') && introduces_data(context))
        {
            push_mask(&mut pattern);
        } else {
            push_words(&mut pattern, token);
        }
        // As in `exited with 3` and `with base 10: 'abc'`.
        if token != "with" && (context, token) != ("base", "10") {
            context = token;
        }
        rest = after;
    }
    let mut pattern = cut(pattern, PATTERN_BYTES);
    pattern.truncate(pattern.trim_end().len());
    pattern
}

/// Thai, Chinese, Japanese and Korean put no space between a number and a word.
fn is_unspaced(c: char) -> bool {
    matches!(c, '\u{e00}'..='\u{eff}' | '\u{2e80}'..='\u{d7ff}' | '\u{ff00}'..='\u{ffef}')
}

fn is_in_date(token: &str, after: &str) -> bool {
    let next = after.trim_start_matches([' ', ',']);
    DATE_WORDS.contains(&token)
        && (next.starts_with(|c: char| c.is_ascii_digit()) || DATE_WORDS.iter().any(|word| next.starts_with(word)))
}

/// A field name as in `KeyError: 'sha256'`, or an error number as in `OperationalError: (1213, …)`.
fn is_significant_argument(context: &str, before: &str, token: &str) -> bool {
    let stem = token.trim_end_matches(|c: char| c.is_ascii_digit());
    let digits = token.len() - stem.len();
    if context != "KeyError" {
        return stem.is_empty() && (3..=4).contains(&digits) && before.ends_with(": (") && is_exception_type(context);
    }
    let is_name = stem.len() > 1 && !stem.ends_with('_') && stem.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    is_name && (1..=3).contains(&digits) && !introduces_data(stem) && !stem.chars().all(|c| c.is_ascii_hexdigit())
}

fn is_quote(c: char) -> bool {
    matches!(c, '"' | '\'' | '`')
}

/// The length of the word, number, path or URL at the start, without final punctuation.
fn token_len(text: &str) -> usize {
    let is_end = |c: char| c.is_whitespace() || is_quote(c) || matches!(c, '<' | '>' | '(' | ')' | '\x1b');
    let is_punctuation = |c: char| matches!(c, '.' | ':' | ',' | ';' | '!' | '?');
    if text.starts_with(is_punctuation) || text.starts_with(is_unspaced) {
        return 0;
    }
    let end = text.find(|c| is_end(c) || matches!(c, '[' | ']' | '{' | '}' | ',' | ';' | '=')).unwrap_or(text.len());
    let has_query = text[..end].contains('?') || text[..end].ends_with("://");
    let end = if has_query { text.find(is_end).unwrap_or(text.len()) } else { end };
    let word = text[..end].split(is_unspaced).next().unwrap_or_default();
    let token = if word.contains(['/', '\\']) { &text[..end] } else { word };
    token.trim_end_matches(|c| is_punctuation(c) || is_unspaced(c)).len()
}

fn is_one_of(word: &str, words: &[&str]) -> bool {
    words.iter().any(|known| known.eq_ignore_ascii_case(word))
}

fn introduces_data(word: &str) -> bool {
    is_one_of(word, DATA_WORDS) || word.ends_with("_id") || word.ends_with("Id")
}

/// Whether a token is an HTTP status, an exit status or an error number.
fn is_status(context: &str, token: &str, after: &str) -> bool {
    if !token.ends_with(|c: char| c.is_ascii_digit()) {
        return false;
    }
    let (context, token) = token.rsplit_once([':', '_']).unwrap_or((context, token));
    let Ok(number) = token.trim_start_matches('-').parse::<u16>() else { return false };
    if is_one_of(context, &["errno", "sqlstate"]) || (number < 1000 && is_one_of(context, STATUS_WORDS)) {
        return true;
    }
    let after = after.trim_start_matches([' ', ':', '(', '-']);
    if ["ms", "bytes", "rows", "items", "records", "times", "of "].iter().any(|unit| after.starts_with(unit)) {
        return false;
    }
    if number < 600 && is_one_of(context, &["http", "error"]) {
        return true;
    }
    let reason = http::StatusCode::from_u16(number).ok().and_then(|status| status.canonical_reason());
    reason.into_iter().chain(["Client Error", "Server Error"]).any(|reason| after.starts_with(reason))
        || ((400..600).contains(&number) && {
            let context = context.to_ascii_lowercase();
            HTTP_WORDS.iter().any(|word| context.contains(word))
        })
}

/// Names whose digits are significant, such as `S3Error`, `Http404`, `ORA-00942` or a leading `psycopg2.errors.DiskFull:`.
fn is_type_or_code(token: &str, is_heading: bool) -> bool {
    let name = token.rsplit('.').next().unwrap_or(token);
    let is_class = || name.starts_with(char::is_uppercase) && name.chars().all(char::is_alphabetic);
    let is_code = ["Http", "HTTP", "ORA-"].iter().any(|prefix| name.starts_with(prefix));
    (is_code || is_exception_type(name) || (is_heading && is_class()))
        && token.starts_with(char::is_alphabetic)
        && !token.contains(['/', '@', ':'])
}

/// An e-mail address, a path, a file name, or an IPv6 or MAC address.
fn is_address(token: &str) -> bool {
    if token.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return false;
    }
    let slashes = token.matches(['/', '\\']).count();
    token.find('@').is_some_and(|at| at > 0)
        || slashes > 1
        || (slashes == 1 && token.len() > 1 && (token.starts_with('/') || token.contains('.')))
        || token.rsplit_once('.').is_some_and(|(_, ending)| is_one_of(ending, FILE_TYPES))
        || (token.matches(':').count() > 1 && token.chars().all(|c| c == ':' || c.is_ascii_hexdigit()))
}

/// A word with a digit, or a random id that happens to have none.
fn is_id(word: &str) -> bool {
    let is_random = |text: &str| {
        text.len() >= 10 && text.contains(char::is_lowercase) && text.matches(char::is_uppercase).count() >= 3
    };
    word.bytes().any(|byte| byte.is_ascii_digit())
        || (word.len() >= 7 && word.bytes().all(|byte| byte.is_ascii_hexdigit()))
        || word.rsplit_once('_').is_some_and(|(_, suffix)| is_random(suffix))
}

fn push_words(pattern: &mut String, mut rest: &str) {
    let in_word = |c: char| c.is_alphanumeric() || c == '-' || c == '_';
    while !rest.is_empty() {
        let is_word = rest.starts_with(in_word);
        let (run, after) = rest.split_at(rest.find(|c| in_word(c) != is_word).unwrap_or(rest.len()));
        if is_id(run) {
            push_mask(pattern)
        } else {
            pattern.push_str(run)
        }
        rest = after;
    }
}

/// A list gets one mask, so that its length does not matter.
fn push_mask(pattern: &mut String) {
    if pattern.ends_with("#, ") { pattern.truncate(pattern.len() - ", ".len()) } else { pattern.push('#') }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_has_no_colour_codes() {
        assert_eq!(summary("starting\n\x1b[1;31mError: bad\x1b[0m\n"), "Error: bad");
    }

    const TRACEBACK: &str = "Traceback (most recent call last):\n  File \"job.py\", line 1, in <module>\n    run()\n";

    /// Each case is the output before the line, the line, and the output after it.
    #[test]
    fn a_pattern_has_nothing_that_a_copy_would_lose() {
        assert_eq!(pattern("ERROR:  no\tsuch \u{202e}table"), "ERROR: no such table");
    }

    #[test]
    fn the_summary_names_the_error() {
        let chained = format!("{TRACEBACK}KeyError: 1\n\nDuring handling, another exception occurred:\n\n{TRACEBACK}");
        for (before, line, after) in [
            ("", "", ""),
            ("", "SoldOut: none", &*format!("\n{TRACEBACK}shop.SoldOut: none")),
            (TRACEBACK, "KeyError: 'customer'", "\n"),
            (&chained, "shop.Declined: no funds", "\nDETAIL: error 7"),
            (&format!("{TRACEBACK}…\nge(card)\n"), "shop.Declined", ""),
            ("", "KeyError: 'email'", &format!("\n{chained}")),
            ("  | ExceptionGroup: x\n    |   File \"a.py\", line 1\n    | ", "ValueError: bad", "\n    +-----"),
            (
                "/job.js:1\nthrow new Error(x)\n^\n\n",
                "TypeError: no",
                "\nmore\n    at f (/job.js:1:7)\n\nNode.js v22.1.0",
            ),
            ("starting\n", "Declined: no funds", "\n    at f (/job.js:1:7)"),
            ("Exception in thread \"pool-1\" ", "java.lang.IllegalStateException: no", "\n\tat A.b(A.java:1)"),
            ("starting\n", "panic: nil map", "\n\ngoroutine 1 [running]:\nmain.main()\n\t/a.go:8 +0x1d\nexit status 2"),
            ("thread 'main' (71) panicked at src/main.rs:2:5:\n", "no funds", "\nnote: run with `RUST_BACKTRACE=1`"),
            ("", "Error: no config", "\n\nStack backtrace:\n   0: main\n      at ./src/main.rs:2"),
            ("+ cp a b\n", "cp: cannot stat 'a'", "\nmake: *** [all] Error 1"),
            ("WARNING cache failed\ncharging\n", "no funds", "\nexit status 1"),
            ("  % Total\n\r  0  0\r", "curl: (52) Empty reply from server", ""),
            ("10 rows, 0 failed\n", "Killed", ""),
            (
                "{\"level\":\"info\",\"msg\":\"cache failed\"}\n{\"error\":null}\n",
                r#"{"level":50,"msg":"declined"}"#,
                "",
            ),
            ("", "KeyError:", &format!(" \n{TRACEBACK}KeyError")),
            ("", "HTTP 503", "\r\n<html>error</html>"),
        ] {
            assert_eq!(summary(&format!("{before}{line}{after}")), line);
        }
    }

    #[test]
    fn the_summary_is_what_was_thrown_and_the_pattern_its_root_cause() {
        let java = "\n\tat A.b(A.java:1)";
        for (error, thrown, cause) in [
            (
                "TypeError: fetch failed\n    at f (a:1) {\n  [cause]: Error: read ECONNRESET\n      at g (b:1)\n}",
                "TypeError: fetch failed",
                "Error: read ECONNRESET",
            ),
            (
                &format!("a.OuterException{java}\nCaused by: a.InnerException{java}\nCaused by: a.IOException{java}"),
                "a.OuterException",
                "a.IOException",
            ),
            (
                &format!("a.LoggedException{java}\nSoldOutError: none{java}\nCaused by: Error: one\ntwo{java}"),
                "SoldOutError: none",
                "Error: one",
            ),
            (&format!("…{java}\nCaused by: a.IOException{java}"), "a.IOException", "a.IOException"),
        ] {
            assert_eq!((&*summary(error), &*pattern(error)), (thrown, cause));
        }
    }

    #[test]
    fn a_shortened_message_keeps_the_line_that_names_its_error() {
        let (python, java) = ("  File \"job.py\", line 1\n    run()\n", "\tat A.b(A.java:1)\n");
        for frames in [0, 1, 10, 100] {
            let (python, java) = (python.repeat(frames), java.repeat(frames + 1));
            for error in [
                format!("{TRACEBACK}{python}HTTPError: 503"),
                format!("HTTPError: 503\n{TRACEBACK}{python}lib.HTTPError: 503"),
                format!("a.WrapperException\n{java}Caused by: java.io.IOException: é\n{java}"),
                format!("TypeError: no\n{java}"),
            ] {
                let short = shortened(error.clone(), 400);
                assert!(short.len() <= 400 && short.lines().all(|line| error.contains(line)), "{short}");
                assert_eq!((summary(&short), pattern(&short)), (summary(&error), pattern(&error)));
            }
        }
        assert_eq!(shortened("é".repeat(9), 5), "éé");
        assert_eq!(shortened("\n".repeat(9), 2), "\n\n");
    }

    #[test]
    fn a_heading_is_followed_by_its_details() {
        for (error, expected) in [
            ("app returned HTTP 500\n{\"error\":\"no stock\"}", "app returned HTTP 500: {\"error\":\"no stock\"}"),
            ("app returned HTTP 500\n<html>\n<p>Timed out</p>\n</html>", "app returned HTTP 500: Timed out"),
            (
                "app returned HTTP 500\n{\n  \"error\": \"no stock\"\n}",
                "app returned HTTP 500: { \"error\": \"no stock\" }",
            ),
            ("PrismaError: \nInvalid call:\n\nNot unique\n    at f (a:1)", "PrismaError: Invalid call: Not unique"),
            (&format!("{TRACEBACK}RpcError: ended with:\n\tUNAVAILABLE\n>"), "RpcError: ended with: UNAVAILABLE"),
            (
                "AggregateError: \n    at f (a:1) {\n  [errors]: [\n    Error: ETIMEDOUT\n      at g (b:1)",
                "AggregateError: Error: ETIMEDOUT",
            ),
        ] {
            assert_eq!(pattern(error), expected);
        }
    }

    #[test]
    fn types_and_statuses_remain() {
        for error in [
            "KeyError: 'email'",
            "S3Error: I/O on application/json",
            "psycopg2.errors.DiskFull: no space",
            "django.http.Http404",
            "HTTP 402",
            "partner returned 503",
            "HTTPError: 402 Client Error: Payment Required",
            "upstream: 503 Service Unavailable",
            "Request failed with status code 429",
            r#"{"status":402,"code":"card_declined"}"#,
            "curl: (22) The requested URL returned error: 503",
            "the command ended with exit status 3",
            "convert exited with 137",
            "exit:3",
            "HTTP 503错误",
            "KeyError: 'address1'",
            "KeyError: 'sha256'",
            "ClientError: An error occurred (403) when calling",
            "SMTPSenderRefused: (550, b'rejected')",
            "OperationalError: (1213, 'Deadlock')",
            "[Errno 111] the user's host isn't up",
        ] {
            assert_eq!(pattern(error), error);
        }
    }

    #[test]
    fn data_is_masked() {
        for (error, expected) in [
            ("\n order 4711 timed out after 2.5s \r\nmore", "order # timed out after #.#"),
            ("order 404 not found, got 500 rows", "order # not found, got # rows"),
            ("订单123支付失败", "订单#支付失败"),
            ("文件/srv/张三/a不存在", "文件#不存在"),
            ("KeyError: 'user12'", "KeyError: '#'"),
            ("Wed Dec 30 12:00:00 UTC 2026 May not run", "# # # # UTC # May not run"),
            ("KeyError: 503", "KeyError: #"),
            ("no user 01a2bf96-8432-73d8-916c-195e5b50a64c in é_b", "no user # in é_b"),
            ("no mailbox <ann.lee+x@example.org>, bo@example.com.", "no mailbox <#>, #."),
            ("GET https://u:p@example.org/users/ann?a=b,c: HTTP/1.1 503", "GET https://example.org/#: # 503"),
            ("dial 10.0.0.7:5432 or fe80::abcd", "dial #.#.#.#:# or #"),
            (r"open /srv/ann, C:\in\bo or cat.JPG", "open # or #"),
            ("user 'ann lee' of tenant=acme is cus_NffrFeUfNVbHib at deadbeef", "user '#' of tenant=# is # at #"),
            ("int() with base 10: 'abc'", "int() with base #: '#'"),
            ("\x1b[31mmissing\x1b[0m [1, 22, 333]", "missing [#]"),
        ] {
            assert_eq!(pattern(error), expected);
        }
    }

    #[test]
    fn any_text_has_a_bounded_pattern() {
        assert_eq!(pattern(&"é".repeat(4096)), "é".repeat(PATTERN_BYTES / 2));
        assert!(pattern(&"w ".repeat(150)).ends_with('w'));
        let parts = ["é", "错", "\n", "\r", "\u{a0}", "id '", "://", "?", "1.", "\x1b[", " at ", "File \"", "="];
        for number in 0..parts.len().pow(3) {
            let text = [0, 1, 2].map(|place| parts[number / parts.len().pow(place) % parts.len()]).concat().repeat(40);
            assert!(pattern(&text).len() <= PATTERN_BYTES && !summary(&text).contains('\n'), "{text:?}");
        }
    }
}
