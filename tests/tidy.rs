//! The project rules that a program can check: who imports whom, the purity of the machine, file
//! sizes, leftovers, and that every command has its script.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// What each module of `wharf-server` may use of the others. The compiler enforces the layers between crates.
const IMPORTS: &[(&str, &[&str])] = &[
    ("config", &[]),
    ("compat", &["config", "history", "node"]),
    ("telemetry", &[]),
    ("backup", &[]),
    ("raft", &["backup"]),
    ("dispatch", &["raft"]),
    ("history", &["raft"]),
    ("auth", &["raft"]),
    ("tls", &["raft", "auth", "config"]),
    ("cron", &["raft"]),
    ("api", &["backup", "cron", "raft", "dispatch", "history", "auth"]),
    ("notify", &["raft", "dispatch"]),
    ("gateway", &["api", "auth", "config"]),
    ("admin", &["raft", "auth", "tls", "history", "notify", "gateway", "telemetry"]),
    (
        "node",
        &[
            "backup",
            "raft",
            "auth",
            "tls",
            "dispatch",
            "history",
            "api",
            "admin",
            "gateway",
            "notify",
            "config",
            "telemetry",
        ],
    ),
];

/// What `wharf-client` must not depend on, directly or not.
const NOT_IN_THE_CLIENT: &[&str] = &[
    "wharf-machine",
    "wharf-storage",
    "wharf-server",
    "wharf-cli",
    "openraft",
    "sled",
    "axum",
    "clap",
    "mimalloc",
    "memmap2",
    "rustix",
];

/// Lines past which a file is surely two things.
const MAX_LINES: usize = 800;

/// Words of the machine's law: what `apply` may never touch.
const IMPURE: &[&str] = &[
    "std::time",
    "tokio",
    "std::fs",
    "std::io::stdin",
    "std::env",
    "std::thread",
    "std::net",
    "rand::",
    "tracing::",
    "println!",
    "async fn",
    "f32",
    "f64",
    "std::collections::HashMap",
    "std::collections::HashSet",
];

const LEFTOVERS: &[&str] = &["todo!(", "unimplemented!(", "dbg!(", "FIXME", "XXX", "#[ignore"];

/// Numbers of `types/limits.rs` that bound nothing which a test could hit by itself, each with why.
const PACES: &[(&str, &[&str])] = &[
    (
        "how often something is looked at or said: what it leads to has its tests",
        &[
            "RECALL_EVERY_MS",
            "CREDENTIAL_CHECK_MS",
            "ACCESS_SYNC_MS",
            "LOG_RETRY_MS",
            "HISTORY_FLUSH_MS",
            "HISTORY_CHECKPOINT_MS",
            "HISTORY_RETRY_MS",
            "CLIENT_RESEND_MS",
            "BOOTSTRAP_RETRY_MS",
            "FAILOVER_STAGGER_MS",
            "WAIT_CHECK_MS",
            "CLIENT_LIST_PAUSE_MS",
            "NOTIFY_POLL_MS",
            "NOTIFY_CA_RELOAD_MS",
            "NOTIFY_RESEND_MS",
            "WATCH_BOOKMARK_MS",
        ],
    ),
    (
        "how long a dead connection may look alive: the tests that cut links and freeze nodes see it noticed",
        &[
            "KEEPALIVE_EVERY_MS",
            "KEEPALIVE_TIMEOUT_MS",
            "PEER_KEEPALIVE_MS",
            "PEER_KEEPALIVE_TIMEOUT_MS",
            "PEER_APPEND_TIMEOUT_MS",
            "LEADER_SILENCE_MS",
            "CLIENT_PROBE_INTERVAL_MS",
            "CLIENT_WATCH_SILENCE_MS",
            "BACKUP_STALL_MS",
        ],
    ),
    (
        "how long one try takes before the next: the tests that kill and freeze nodes see the next one",
        &[
            "CLIENT_WAIT_TRY_MS",
            "CLIENT_CONNECT_MS",
            "CLIENT_AVOID_SEED_MS",
            "PEER_CONNECT_MS",
            "FAILOVER_EVERY_MS",
            "FAILOVER_ASK_MS",
            "FAILOVER_TRY_MS",
            "FAILOVER_VOTE_MS",
            "PROBE_MS",
        ],
    ),
    (
        "defaults of the SDK that minutes pass in: tests set shorter ones, and hit those",
        &[
            "CLIENT_ATTACH_MS",
            "CLIENT_REATTACH_MS",
            "CLIENT_CANCEL_GRACE_MS",
            "CLIENT_DRAIN_MS",
            "CLIENT_CLOSE_TIMEOUT_MS",
        ],
    ),
    (
        "how long an end in good order waits for others; tests see the end",
        &["SHUTDOWN_TRANSFER_MS", "SHUTDOWN_CALLS_MS", "SNAPSHOT_TRANSFER_MS", "MONITOR_OUTPUT_DRAIN_MS"],
    ),
    (
        "windows and frames: past them the transport waits, which nobody sees",
        &[
            "CLIENT_STREAM_WINDOW_BYTES",
            "CLIENT_STREAM_QUEUE",
            "CLIENT_FRAME_BYTES",
            "HISTORY_CACHE_BYTES",
            "PEER_STREAM_WINDOW_BYTES",
            "PEER_CONNECTION_WINDOW_BYTES",
            "PEER_FRAME_BYTES",
            "SNAPSHOT_CHUNK_BYTES",
        ],
    ),
];

struct Source {
    path: PathBuf,
    text: String,
    /// The text without its test module and comments.
    code: String,
}

impl Source {
    fn is_test(&self) -> bool {
        let path = relative(&self.path);
        (path.starts_with("tests/") && !path.starts_with("tests/testkit/"))
            || path.contains("/tests/")
            || path.ends_with("tests.rs")
    }

    /// What of it is tests.
    fn tests(&self) -> &str {
        match self.is_test() {
            true => &self.text,
            false => self.text.split_once("#[cfg(test)]\nmod tests {").map_or("", |(_, tests)| tests),
        }
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn sources(below: &str) -> Vec<Source> {
    let mut found = Vec::new();
    let mut folders = vec![root().join(below)];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("the folder is there").flatten() {
            let path = entry.path();
            if path.is_dir() {
                folders.extend(Some(path).filter(|path| !path.ends_with("node_modules")));
            } else if path.extension().is_some_and(|e| e == "rs") {
                let text = fs::read_to_string(&path).expect("sources are UTF-8");
                found.push(Source { code: code_of(&text), path, text });
            }
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(!found.is_empty(), "no sources below {below}");
    found
}

/// The text without comments and inline test modules. Lines keep their numbers.
fn code_of(text: &str) -> String {
    let (mut previous, mut in_tests) = ("", false);
    let lines = text.lines().map(|line| {
        in_tests |= previous == "#[cfg(test)]" && line.starts_with("mod ") && line.ends_with('{');
        let code = if in_tests { "" } else { line.split("//").next().unwrap_or("") };
        // rustfmt puts the closing brace of a top-level item in the first column.
        in_tests &= line != "}";
        previous = line;
        code
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn code_after_a_test_module_is_checked() {
    let code = code_of("#[cfg(test)]\nmod tests;\nfirst\n#[cfg(test)]\nmod more {\n    hidden\n}\nlast // comment");
    assert_eq!(
        code.lines().collect::<Vec<_>>(),
        ["#[cfg(test)]", "mod tests;", "first", "#[cfg(test)]", "", "", "", "last "]
    );
    assert!(sources("src/machine").iter().any(|source| source.code.contains("pub fn apply(&mut self, meta: Meta")));
}

/// The product's sources and the test kit.
fn libraries() -> impl Iterator<Item = Source> {
    sources("src").into_iter().chain(sources("tests/testkit"))
}

fn relative(path: &Path) -> String {
    path.strip_prefix(root()).unwrap_or(path).display().to_string()
}

fn report(problems: Vec<String>) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

/// The module names that follow `crate::`, alone or in braces.
fn crate_imports(code: &str) -> Vec<String> {
    let mut names = Vec::new();
    for after in code.split("crate::").skip(1) {
        let word = |s: &str| s.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>();
        match after.strip_prefix('{') {
            None => names.push(word(after)),
            Some(group) => {
                let mut depth = 0;
                let mut item = String::new();
                for c in group.chars() {
                    match c {
                        '{' => depth += 1,
                        '}' if depth == 0 => break,
                        '}' => depth -= 1,
                        ',' if depth == 0 => names.push(word(std::mem::take(&mut item).trim())),
                        _ => {}
                    }
                    if depth == 0 && c != ',' {
                        item.push(c);
                    }
                }
                names.push(word(item.trim()));
            }
        }
    }
    names
}

#[test]
fn modules_import_only_what_the_table_allows() {
    let table: BTreeMap<_, _> = IMPORTS.iter().copied().collect();
    let mut problems = Vec::new();
    for source in sources("src/server") {
        let path = relative(&source.path);
        let module = path.trim_start_matches("src/server/").split(['/', '.']).next().unwrap_or_default().to_owned();
        if module == "lib" || source.is_test() {
            continue;
        }
        let Some(allowed) = table.get(module.as_str()) else {
            problems.push(format!("{path}: the module `{module}` is not in the import table of tests/tidy.rs"));
            continue;
        };
        for import in crate_imports(&source.code) {
            let is_module = table.contains_key(import.as_str());
            if is_module && import != module && !allowed.contains(&import.as_str()) {
                problems.push(format!("{path}: `{module}` must not import `{import}`"));
            }
        }
    }
    report(problems);
}

#[test]
fn the_machine_imports_in_one_direction() {
    const LAYERS: [&str; 9] =
        ["tables", "model", "index", "machine", "scheduling", "lifecycle", "queries", "commands", "snapshot"];
    let mut problems = Vec::new();
    for (depth, layer) in LAYERS.iter().enumerate() {
        for source in sources(&format!("src/machine/{layer}")) {
            let upward =
                crate_imports(&source.code).into_iter().filter(|import| !LAYERS[..=depth].contains(&import.as_str()));
            problems.extend(upward.map(|import| format!("{} must not import `{import}`", relative(&source.path))));
        }
    }
    report(problems);
}

#[test]
fn the_client_depends_on_no_server_crate() {
    let mut cargo = std::process::Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--package=wharf-client", "--edges=normal", "--prefix=none"]).current_dir(root());
    let output = cargo.output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8_lossy(&output.stdout);
    let crates: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(crates.contains("tonic"), "{tree}");
    let found = NOT_IN_THE_CLIENT.iter().filter(|name| crates.contains(*name));
    report(found.map(|name| format!("wharf-client depends on {name}")).collect());
}

#[test]
fn the_machine_is_pure() {
    let mut problems = Vec::new();
    for source in sources("src/machine").into_iter().filter(|source| !source.is_test()) {
        for (number, line) in source.code.lines().enumerate() {
            for word in IMPURE.iter().filter(|word| line.contains(*word)) {
                problems.push(format!("{}:{}: `{word}` in the machine", relative(&source.path), number + 1));
            }
        }
    }
    report(problems);
}

#[test]
fn only_raft_names_openraft() {
    let mut problems = Vec::new();
    for source in sources("src") {
        let path = relative(&source.path);
        // Telemetry names its logs.
        let allowed = path.starts_with("src/server/raft/") || path == "src/server/telemetry.rs";
        if !allowed && source.code.contains("openraft::") {
            problems.push(format!("{path} names openraft"));
        }
    }
    report(problems);
}

#[test]
fn files_are_of_one_thing() {
    let mut problems = Vec::new();
    for source in sources("src").into_iter().chain(sources("tests")) {
        let lines = source.text.lines().count();
        if lines > MAX_LINES {
            problems.push(format!("{} has {lines} lines, more than {MAX_LINES}", relative(&source.path)));
        }
    }
    report(problems);
}

#[test]
fn folders_open_with_their_purpose() {
    let mut problems = Vec::new();
    for source in libraries() {
        if !source.text.starts_with("//!") {
            problems.push(format!("{} does not open with what it is", relative(&source.path)));
        }
        let path = relative(&source.path);
        let top = matches!(
            path.split('/').collect::<Vec<_>>()[..],
            ["src", _, "lib.rs"] | ["src", "server", _, "mod.rs"] | ["src", "base", "types" | "env", "mod.rs"]
        );
        if top && !source.text.contains("Invariants") {
            problems.push(format!("{} names no invariants", relative(&source.path)));
        }
    }
    report(problems);
}

#[test]
fn nothing_is_left_over() {
    let mut problems = Vec::new();
    for source in sources("src").into_iter().chain(sources("tests")).chain(sources("examples")) {
        if source.path.ends_with("tidy.rs") {
            continue;
        }
        for (number, line) in source.text.lines().enumerate() {
            for word in LEFTOVERS.iter().filter(|word| line.contains(*word)) {
                problems.push(format!("{}:{}: `{word}`", relative(&source.path), number + 1));
            }
        }
    }
    report(problems);
}

/// What newcomers copy is short: code without comments, docstrings and blank lines.
#[test]
fn the_python_examples_are_short() {
    const MOST: usize = 190;
    for file in ["wharf_worker.py", "wharf_client.py"] {
        let text = fs::read_to_string(root().join("examples/python").join(file)).expect("the example is there");
        let mut in_docstring = false;
        let mut lines = 0;
        for line in text.lines().map(str::trim) {
            let quotes = line.matches("\"\"\"").count();
            let counts = quotes == 0 && !in_docstring && !line.is_empty() && !line.starts_with('#');
            in_docstring ^= quotes == 1;
            lines += usize::from(counts);
        }
        assert!((50..=MOST).contains(&lines), "{file} has {lines} lines of code; the limit is {MOST}");
    }
}

#[test]
fn every_channel_is_bounded() {
    let mut problems = Vec::new();
    for source in libraries() {
        for word in ["unbounded_channel", "UnboundedSender", "unbounded()", "mpsc::channel()"] {
            if source.code.contains(word) {
                problems.push(format!("{}: `{word}`", relative(&source.path)));
            }
        }
    }
    report(problems);
}

#[test]
fn every_limit_is_hit_by_a_test() {
    let limits = fs::read_to_string(root().join("src/base/types/limits.rs")).expect("the limits are there");
    let name = |line: &str| Some(line.strip_prefix("pub const ")?.split(':').next()?.to_owned());
    let names: Vec<_> = limits.lines().filter_map(name).collect();
    assert!(names.len() > 100, "the list of limits was not understood");
    let paces: Vec<_> = PACES.iter().flat_map(|(_, names)| names.iter().copied()).collect();
    let sources: Vec<_> = sources("src").into_iter().chain(sources("tests")).collect();
    let tests: Vec<_> = sources
        .iter()
        .filter(|source| !source.path.ends_with("tidy.rs") && !source.path.ends_with("paths.rs"))
        .map(Source::tests)
        .collect();
    let word = |c: char| c.is_alphanumeric() || c == '_';
    let named: BTreeSet<&str> = tests.iter().flat_map(|text| text.split(|c| !word(c))).collect();
    let mut problems = Vec::new();
    for name in &names {
        match (named.contains(name.as_str()), paces.contains(&name.as_str())) {
            (false, false) => problems.push(format!("{name}: no test names it; hit it, and read what it answers")),
            (true, true) => problems.push(format!("{name}: a test names it, so it is no mere pace")),
            _ => {}
        }
    }
    let gone = paces.into_iter().filter(|pace| !names.iter().any(|name| name == pace));
    problems.extend(gone.map(|pace| format!("{pace} is no limit any more")));
    report(problems);
}

#[test]
fn every_command_has_its_script() {
    let proto = fs::read_to_string(root().join("proto/wharf/internal/v1/stored.proto")).expect("the proto is there");
    let ops = proto.split("oneof op {").nth(1).and_then(|rest| rest.split('}').next()).expect("the list of commands");
    let ops = ops.lines().filter(|line| !line.trim_start().starts_with("//"));
    let commands: Vec<_> = ops.filter_map(|line| line.split_whitespace().nth(1)).collect();
    assert!(commands.len() > 20, "the list of commands was not understood");
    let scripts = root().join("tests/machine/scripts/commands");
    let missing: Vec<_> = commands
        .into_iter()
        // Every script is replayed in rows (`tests/machine/harness.rs`).
        .filter(|command| !scripts.join(command.trim_end_matches("_rows")).exists())
        .map(|command| format!("tests/machine/scripts/commands/{command} is missing"))
        .collect();
    report(missing);
}

#[test]
fn every_pattern_has_its_tests() {
    let page = fs::read_to_string(root().join("docs/development/testing.md")).expect("the page is there");
    let (_, rows) = page.split_once("| pattern |").expect("the page has the table");
    let folders = ["tests/machine/scripts", "tests/it", "tests/testkit"];
    let mut missing = Vec::new();
    for row in rows.lines().skip(2).take_while(|row| !row.is_empty()) {
        for (folder, cell) in folders.iter().zip(row.split('|').skip(2)) {
            let mut files = cell.split('`').skip(1).step_by(2).peekable();
            if files.peek().is_none() || !files.all(|file| root().join(folder).join(file).exists()) {
                missing.push(format!("docs/development/testing.md names what is not in {folder}: {row}"));
            }
        }
    }
    report(missing);
}

#[test]
fn every_config_key_is_in_the_example() {
    let source = fs::read_to_string(root().join("src/server/config.rs")).expect("the configuration is there");
    let list = source.split("pub const KEYS: &[&str] = &[").nth(1).and_then(|rest| rest.split("];").next());
    let keys: Vec<_> = list.expect("the list of keys").split('"').skip(1).step_by(2).collect();
    assert!(keys.len() > 10, "the list of keys was not understood");
    let example = fs::read_to_string(root().join("deploy/wharf.toml")).expect("the example is there");
    let mut section = String::new();
    let mut shown = Vec::new();
    for line in example.lines().map(|line| line.trim_start_matches("# ")) {
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            section = format!("{name}.");
        } else if let Some((key, _)) = line.split_once(" = ") {
            shown.push(format!("{section}{key}"));
        }
    }
    let missing = keys.into_iter().filter(|key| !shown.iter().any(|known| known == key));
    report(missing.map(|key| format!("deploy/wharf.toml does not explain `{key}`")).collect());
}
