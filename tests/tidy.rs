//! Checks the project's structural rules: the direction of imports, the purity of the state machine, file sizes, that every
//! command and limit has a test, and that the links and file paths in the docs resolve.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The modules that each module of `wharf-server` may import. The compiler enforces the layers between crates.
const IMPORTS: &[(&str, &[&str])] = &[
    ("config", &[]),
    ("telemetry", &[]),
    ("backup", &[]),
    ("raft", &["backup"]),
    ("dispatch", &["raft"]),
    ("history", &["raft"]),
    ("notify", &["raft", "dispatch"]),
    ("auth", &["raft", "notify"]),
    ("tls", &["raft", "auth", "config"]),
    ("cron", &["raft"]),
    ("erasure", &["backup", "raft", "history", "auth"]),
    ("api", &["backup", "cron", "erasure", "raft", "dispatch", "history", "auth"]),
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

/// The layers of each folder, lowest first. A layer imports only itself and those before it.
const LAYERS: &[(&str, &[&str])] = &[
    (
        "src/machine",
        &[
            "tables",
            "model",
            "index",
            "machine",
            "jobs",
            "scheduling",
            "lifecycle",
            "queries",
            "commands",
            "snapshot",
            "exports",
        ],
    ),
    (
        "src/server/raft",
        &["common", "store", "transport", "apply", "proposals", "replication", "cluster", "upkeep", "service"],
    ),
    ("src/server/api", &["text", "pattern", "errors", "admission", "convert", "local", "request", "services"]),
    ("src/cli", &["allocator", "exit", "units", "output", "input", "tools", "commands", "app"]),
];

/// Crates that `wharf-client` must not depend on, even indirectly.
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

/// A longer file has more than one job, and must be split.
const MAX_LINES: usize = 800;

/// Sources of I/O and nondeterminism, which the state machine must not use.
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

const LEFTOVERS: &[&str] = &["todo!(", "unimplemented!(", "dbg!(", "FIXME", "XXX", "#[ignore]"];

/// Constants in `types/limits.rs` that no test can reach directly, grouped by the reason.
const UNTESTED_LIMITS: &[(&str, &[&str])] = &[
    (
        "polling and retry intervals: their effects are tested",
        &[
            "RECALL_EVERY_MS",
            "CREDENTIAL_CHECK_MS",
            "ACCESS_SYNC_MS",
            "LOG_RETRY_MS",
            "HISTORY_FLUSH_MS",
            "HISTORY_CHECKPOINT_MS",
            "HISTORY_RETRY_MS",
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
        "liveness timeouts: the tests that cut links and freeze nodes depend on them",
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
        "timeouts of one attempt: the tests that kill and freeze nodes depend on them",
        &[
            "CLIENT_WAIT_TRY_MS",
            "CLIENT_CONNECT_MS",
            "PEER_CONNECT_MS",
            "FAILOVER_EVERY_MS",
            "FAILOVER_ASK_MS",
            "FAILOVER_TRY_MS",
            "FAILOVER_VOTE_MS",
            "PROBE_MS",
        ],
    ),
    (
        "long SDK defaults: tests set shorter values",
        &[
            "CLIENT_ATTACH_MS",
            "CLIENT_REATTACH_MS",
            "CLIENT_CANCEL_GRACE_MS",
            "CLIENT_DRAIN_MS",
            "CLIENT_CLOSE_TIMEOUT_MS",
        ],
    ),
    (
        "shutdown and transfer timeouts: tests check that the operation ends",
        &["SHUTDOWN_TRANSFER_MS", "SHUTDOWN_CALLS_MS", "SNAPSHOT_TRANSFER_MS", "MONITOR_OUTPUT_DRAIN_MS"],
    ),
    (
        "flow-control windows and buffer sizes: reaching them only delays the sender",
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

    /// The part of the text that contains tests.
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
        for entry in fs::read_dir(&folder).expect("the folder exists").flatten() {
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
        let paths = referenced_paths(&source.code, &module_path(&source));
        for import in paths.into_iter().filter_map(|path| path.into_iter().next()) {
            let is_module = table.contains_key(import.as_str());
            if is_module && import != module && !allowed.contains(&import.as_str()) {
                problems.push(format!("{path}: `{module}` must not import `{import}`"));
            }
        }
    }
    report(problems);
}

/// The module path of a source file within its crate, such as `["raft", "store"]` for `src/server/raft/store/mod.rs`.
fn module_path(source: &Source) -> Vec<String> {
    let path = relative(&source.path);
    let names = path.trim_end_matches(".rs").split('/').skip(2);
    names.filter(|name| !["lib", "mod"].contains(name)).map(str::to_owned).collect()
}

/// The paths that the code of module `own` names with `crate::` or `super::`, relative to the crate's root.
fn referenced_paths(code: &str, own: &[String]) -> Vec<Vec<String>> {
    let is_path = |c: char| c.is_alphanumeric() || "_:".contains(c);
    let starts = code.match_indices("crate::").chain(code.match_indices("super::"));
    let starts = starts.filter(|(at, _)| !code[..*at].ends_with(is_path) && !code[..*at].ends_with("pub(in "));
    let mut paths = Vec::new();
    for (at, _) in starts {
        let (prefix, rest) = code[at..].split_at(code[at..].find(|c| !is_path(c)).unwrap_or(code.len() - at));
        let mut path = own.to_vec();
        for name in prefix.split("::").filter(|name| !name.is_empty()) {
            match name {
                "crate" => path.clear(),
                "super" => drop(path.pop()),
                _ => path.push(name.to_owned()),
            }
        }
        match prefix.ends_with("::") && rest.starts_with('{') {
            true => paths.extend(group_members(rest).into_iter().map(|name| [&path[..], &[name]].concat())),
            false => paths.push(path),
        }
    }
    paths
}

/// The first name of each member of an import group, such as `a` and `c` for `{a::{b}, c}`.
fn group_members(group: &str) -> Vec<String> {
    let (mut depth, mut names) = (0, Vec::new());
    for (at, c) in group.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        if depth == 0 {
            break;
        }
        if depth == 1 && "{,".contains(c) {
            let name = group[at + 1..].trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_');
            names.push(name.collect::<String>());
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

#[test]
fn relative_and_grouped_imports_are_resolved() {
    let code = "use super::super::{a::{b}, c,}; pub(in crate::d) fn e() { crate::f::g(super::H) }";
    let paths = referenced_paths(code, &["x", "y", "z"].map(str::to_owned));
    assert_eq!(paths.iter().map(|path| path.join("::")).collect::<Vec<_>>(), ["f::g", "x::a", "x::c", "x::y::H"]);
}

#[test]
fn layers_import_in_one_direction() {
    let mut problems = Vec::new();
    for (folder, layers) in LAYERS {
        let parent: Vec<String> = folder.split('/').skip(2).map(str::to_owned).collect();
        let layer_of = |path: &[String]| path.strip_prefix(&parent[..])?.first().cloned();
        for source in sources(folder) {
            let (own, file) = (module_path(&source), relative(&source.path));
            let Some(layer) = layer_of(&own) else { continue };
            let Some(depth) = layers.iter().position(|known| *known == layer) else {
                problems
                    .extend((!source.is_test()).then(|| format!("{file} is in none of the layers of tests/tidy.rs")));
                continue;
            };
            // Unit tests in the server start whole nodes.
            if source.is_test() && !parent.is_empty() {
                continue;
            }
            let imports = referenced_paths(&source.code, &own).into_iter().filter_map(|path| layer_of(&path));
            let upward = imports.filter(|import| !layers[..=depth].contains(&import.as_str()));
            problems.extend(upward.map(|import| format!("{file} must not import `{import}`")));
        }
    }
    report(problems);
}

#[test]
fn no_command_imports_another() {
    let mut problems = Vec::new();
    for source in sources("src/cli/commands") {
        let own = module_path(&source);
        let Some(command) = own.get(..2) else { continue };
        let is_other = |path: &Vec<String>| path.starts_with(&own[..1]) && !path.starts_with(command);
        let others = referenced_paths(&source.code, &own).into_iter().filter(is_other);
        problems.extend(others.map(|path| format!("{} must not import `{}`", relative(&source.path), path.join("::"))));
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
fn files_are_short() {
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
fn files_start_with_a_module_comment() {
    let mut problems = Vec::new();
    for source in libraries() {
        if !source.text.starts_with("//!") {
            problems.push(format!("{} does not start with a module comment", relative(&source.path)));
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

/// Newcomers copy these files. Comments, docstrings and blank lines do not count.
#[test]
fn the_python_examples_are_short() {
    const MAX_CODE_LINES: usize = 190;
    for file in ["wharf_worker.py", "wharf_client.py"] {
        let text = fs::read_to_string(root().join("examples/python").join(file)).expect("the example exists");
        let mut in_docstring = false;
        let mut lines = 0;
        for line in text.lines().map(str::trim) {
            let quotes = line.matches("\"\"\"").count();
            let counts = quotes == 0 && !in_docstring && !line.is_empty() && !line.starts_with('#');
            in_docstring ^= quotes == 1;
            lines += usize::from(counts);
        }
        assert!(
            (50..=MAX_CODE_LINES).contains(&lines),
            "{file} has {lines} lines of code; the limit is {MAX_CODE_LINES}"
        );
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
    let limits = fs::read_to_string(root().join("src/base/types/limits.rs")).expect("the limits exist");
    let name = |line: &str| Some(line.strip_prefix("pub const ")?.split(':').next()?.to_owned());
    let names: Vec<_> = limits.lines().filter_map(name).collect();
    assert!(names.len() > 100, "the list of limits could not be parsed");
    let untested: Vec<_> = UNTESTED_LIMITS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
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
        match (named.contains(name.as_str()), untested.contains(&name.as_str())) {
            (false, false) => {
                problems.push(format!("{name}: no test names it; add one that reaches the limit and checks the result"))
            }
            (true, true) => problems.push(format!("{name}: a test names it, so remove it from UNTESTED_LIMITS")),
            _ => {}
        }
    }
    let gone = untested.into_iter().filter(|listed| !names.iter().any(|name| name == listed));
    problems.extend(gone.map(|name| format!("{name} is no longer a limit")));
    report(problems);
}

#[test]
fn every_command_has_its_script() {
    let proto = fs::read_to_string(root().join("proto/wharf/internal/v1/stored.proto")).expect("the proto exists");
    let ops = proto.split("oneof op {").nth(1).and_then(|rest| rest.split('}').next()).expect("the list of commands");
    let ops = ops.lines().filter(|line| !line.trim_start().starts_with("//"));
    let commands: Vec<_> = ops.filter_map(|line| line.split_whitespace().nth(1)).collect();
    assert!(commands.len() > 20, "the list of commands could not be parsed");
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
    let page = fs::read_to_string(root().join("docs/development/testing.md")).expect("the page exists");
    let (_, rows) = page.split_once("| pattern |").expect("the page has the table");
    let folders = ["tests/machine/scripts", "tests/it", "tests/testkit"];
    let mut missing = Vec::new();
    for row in rows.lines().skip(2).take_while(|row| !row.is_empty()) {
        for (folder, cell) in folders.iter().zip(row.split('|').skip(2)) {
            let mut files = cell.split('`').skip(1).step_by(2).peekable();
            if files.peek().is_none() || !files.all(|file| root().join(folder).join(file).exists()) {
                missing.push(format!("docs/development/testing.md names a file that is not in {folder}: {row}"));
            }
        }
    }
    report(missing);
}

#[test]
fn every_config_key_is_in_the_example() {
    let source = fs::read_to_string(root().join("src/server/config.rs")).expect("the configuration exists");
    let list = source.split("pub const KEYS: &[&str] = &[").nth(1).and_then(|rest| rest.split("];").next());
    let keys: Vec<_> = list.expect("the list of keys").split('"').skip(1).step_by(2).collect();
    assert!(keys.len() > 10, "the list of keys could not be parsed");
    let example = fs::read_to_string(root().join("deploy/wharf.toml")).expect("the example exists");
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

/// All files and folders of the repository, relative to its root, without build output.
fn repository_paths() -> Vec<String> {
    let mut found = Vec::new();
    let mut folders = vec![root().to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("the folder exists").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
            let is_hidden = is_folder && name.starts_with('.') && ![".ci", ".cargo"].contains(&name.as_str());
            if is_hidden || ["target", "node_modules"].contains(&name.as_str()) {
                continue;
            }
            found.push(relative(&entry.path()));
            folders.extend(is_folder.then(|| entry.path()));
        }
    }
    found.sort();
    found
}

/// The numbered lines of a Markdown page that are outside its code blocks.
fn prose(page: &Path) -> Vec<(usize, String)> {
    let text = fs::read_to_string(page).expect("pages are UTF-8");
    let mut in_code = false;
    let lines = (1..).zip(text.lines()).filter(|(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        !is_fence && !in_code
    });
    lines.map(|(number, line)| (number, line.to_owned())).collect()
}

/// The anchors that GitHub gives a page's headings. A repeated heading gets the suffix `-1`, `-2` and so on.
fn anchors(page: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (_, line) in prose(page).into_iter().filter(|(_, line)| line.starts_with('#')) {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let anchor = title.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "");
        let mut candidates = std::iter::once(anchor.clone()).chain((1..).map(|count| format!("{anchor}-{count}")));
        found.extend(candidates.find(|candidate| !found.contains(candidate)));
    }
    found
}

#[test]
fn links_in_docs_resolve() {
    let (mut problems, mut checked) = (Vec::new(), 0);
    let mut anchors_of = BTreeMap::new();
    for name in repository_paths().iter().filter(|path| path.ends_with(".md")) {
        let page = root().join(name);
        for (number, line) in prose(&page) {
            let without_code: String = line.split('`').step_by(2).collect();
            let links = without_code.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            for link in links.filter(|link| !link.contains("://")) {
                checked += 1;
                let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
                let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
                if !target.exists() {
                    problems.push(format!("{name}:{number}: the link to {link} names a missing file"));
                } else if !anchor.is_empty()
                    && target.extension().is_some_and(|extension| extension == "md")
                    && !anchors_of.entry(target).or_insert_with_key(|target| anchors(target)).contains(anchor)
                {
                    problems.push(format!("{name}:{number}: the link to {link} names a missing heading"));
                }
            }
        }
    }
    assert!(checked > 100, "the links could not be parsed");
    report(problems);
}

/// A page cites a file by its full path, or by the end of it, such as `checkers/lost.rs`. Other text in backticks, such as the
/// queue `shop/mail` or the reader's own `jobs.py`, is not a citation.
#[test]
fn paths_cited_in_docs_exist() {
    let paths = repository_paths();
    let is_citation = |text: &&str| {
        let is_path = text.chars().all(|c| c.is_alphanumeric() || "_-./".contains(c));
        let is_source =
            text.rsplit_once('.').is_some_and(|(stem, end)| !stem.is_empty() && ["rs", "proto"].contains(&end));
        let is_from_root = text.split_once('/').is_some_and(|(first, _)| paths.iter().any(|path| path == first));
        is_path && (is_source || is_from_root)
    };
    let (mut problems, mut checked) = (Vec::new(), 0);
    let places = ["README.md", "SECURITY.md", "docs/", "tests/testkit/"];
    for name in paths.iter().filter(|path| path.ends_with(".md") && places.iter().any(|at| path.starts_with(at))) {
        for (number, line) in prose(&root().join(name)) {
            for cited in line.split('`').skip(1).step_by(2).filter(is_citation) {
                checked += 1;
                if !paths.iter().any(|path| Path::new(path).ends_with(cited)) {
                    problems.push(format!("{name}:{number}: `{cited}` does not exist"));
                }
            }
        }
    }
    assert!(checked > 100, "the cited paths could not be parsed");
    report(problems);
}
