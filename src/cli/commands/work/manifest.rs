//! Parses and validates a worker manifest, the TOML file that lists the components for `wharf work --manifest`.

use std::collections::{BTreeMap, HashMap};
use std::num::NonZeroU8;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use wharf_base::input::{self, TextFile, de};
use wharf_base::types::{Webhook, limits};

use super::endpoint::Settings;
use crate::exit::{Exit, Failure};
use crate::input::args;
use crate::units::Span;

/// A validated manifest.
#[derive(Debug)]
pub struct Manifest {
    /// The manifest's directory, in which the programs run.
    pub dir: PathBuf,
    pub components: Vec<Component>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Component {
    pub name: String,
    pub instances: u32,
    pub env: BTreeMap<String, String>,
    pub runs: Runs,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Runs {
    Exec(Consumer, Exec),
    Url(Consumer, Box<Settings>),
    Command(Service),
}

/// Which packages a worker takes, and how many at once.
#[derive(Clone, Debug, PartialEq)]
pub struct Consumer {
    pub queues: Vec<String>,
    pub kinds: Vec<String>,
    pub concurrency: u32,
    pub max_in_flight: Option<u32>,
}

/// A command that runs for each package.
#[derive(Clone, Debug, PartialEq)]
pub struct Exec {
    /// A command line for sh.
    pub command: String,
    pub run_timeout: Option<Duration>,
    pub no_retry_exit_codes: Vec<u8>,
}

/// A long-running program.
#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    /// The program and its arguments. Never empty.
    pub argv: Vec<String>,
    pub restart: Restart,
    /// Consecutive restarts before the supervisor gives up.
    pub max_restarts: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Restart {
    /// Restart unless the exit status is 0.
    #[default]
    OnFailure,
    Always,
    Never,
}

/// The file before validation. It can also contain a topology, which `wharf apply` reads.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    #[serde(default)]
    worker: Vec<RawComponent>,
    #[serde(default, rename = "prefix")]
    _prefix: IgnoredAny,
    #[serde(default, rename = "queue")]
    _queues: IgnoredAny,
    #[serde(default, rename = "route")]
    _routes: IgnoredAny,
    #[serde(default, rename = "alert")]
    _alerts: IgnoredAny,
    #[serde(default, rename = "schedule")]
    _schedules: IgnoredAny,
    #[serde(default, rename = "quota")]
    _quotas: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawComponent {
    name: Name,
    #[serde(default = "one")]
    instances: u32,
    #[serde(default)]
    env: BTreeMap<String, String>,
    queue: Option<Queue>,
    queues: Option<Vec<Queue>>,
    kinds: Option<Vec<String>>,
    exec: Option<String>,
    concurrency: Option<u32>,
    max_in_flight: Option<u32>,
    run_timeout: Option<Span>,
    no_retry_exit_codes: Option<Vec<NonZeroU8>>,
    url: Option<String>,
    url_ca: Option<PathBuf>,
    secret_file: Option<PathBuf>,
    headers: Option<BTreeMap<String, String>>,
    header_files: Option<BTreeMap<String, PathBuf>>,
    no_retry_statuses: Option<Vec<u16>>,
    outage_statuses: Option<Vec<u16>>,
    command: Option<Vec<String>>,
    #[serde(default, deserialize_with = "de::some_any_case")]
    restart: Option<Restart>,
    max_restarts: Option<u32>,
}

fn one() -> u32 {
    1
}

/// A component name. It is used as a worker name and in the name of a log file.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Name(String);

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let begins = text.starts_with(|c: char| c.is_ascii_alphanumeric());
        if begins && text.chars().all(fits) && text.len() <= limits::MAX_IDENTIFIER_BYTES / 2 {
            return Ok(Self(text));
        }
        Err(format!(
            "{} is not a valid name: use up to {} letters, digits, `.`, `_` and `-`, starting with a letter or digit",
            input::quote(&text),
            limits::MAX_IDENTIFIER_BYTES / 2
        ))
    }
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Queue(String);

impl TryFrom<String> for Queue {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        args::queue(&text).map(Self)
    }
}

impl Manifest {
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let invalid = |error: input::Error| Failure::new(Exit::Usage, error.to_string());
        let file = TextFile::read(path).map_err(invalid)?;
        let components = parse(&file).map_err(invalid)?;
        let path = path.canonicalize().map_err(|error| invalid(input::Error::new(file.name(), None, error)))?;
        // The canonical path of a file always has a parent.
        let dir = path.parent().map(Path::to_owned).unwrap_or_default();
        Ok(Self { dir, components })
    }
}

fn parse(file: &TextFile) -> Result<Vec<Component>, input::Error> {
    let raw: Raw = file.toml()?;
    if raw.worker.is_empty() {
        return Err(file.error_in(&[], "the manifest has no [[worker]] table"));
    }
    if raw.worker.len() > limits::MONITOR_MAX_COMPONENTS {
        return Err(file.error_in(&[], format_args!("more than {} components", limits::MONITOR_MAX_COMPONENTS)));
    }
    let line = |index: usize| file.line_of(&["worker", &index.to_string(), "name"]);
    let mut indexes = HashMap::new();
    let mut components = Vec::new();
    for (index, raw) in raw.worker.into_iter().enumerate() {
        let name = raw.name.0.clone();
        let invalid = |problem| input::Error::new(file.name(), line(index), format_args!("worker `{name}`: {problem}"));
        components.push(raw.check().map_err(invalid)?);
        if let Some(first) = indexes.insert(name.clone(), index) {
            return Err(invalid(format!("the name is already used on line {}", line(first).unwrap_or_default())));
        }
    }
    Ok(components)
}

impl RawComponent {
    fn check(mut self) -> Result<Component, String> {
        if self.instances == 0 || self.instances > limits::MONITOR_MAX_INSTANCES {
            return Err(format!("`instances` must be between 1 and {}", limits::MONITOR_MAX_INSTANCES));
        }
        if let Some(key) = self.env.keys().find(|key| key.is_empty() || key.contains(['=', '\0'])) {
            return Err(format!("`env`: `{key}` is not a valid variable name"));
        }
        if self.exec.as_ref().is_some_and(|exec| exec.contains('\0')) {
            return Err("`exec` contains a NUL character".into());
        }
        let (name, instances, env) = (self.name.0.clone(), self.instances, self.env.clone());
        let kind = match (&self.exec, &self.url, &self.command) {
            (Some(_), None, None) => "exec",
            (None, Some(_), None) => "url",
            (None, None, Some(_)) => "command",
            (None, None, None) => {
                return Err(
                    "set `exec` or `url` (called for each package), or `command` (a long-running program)".into()
                );
            }
            _ => return Err("`exec`, `url` and `command` are mutually exclusive".into()),
        };
        self.check_keys(kind)?;
        let runs = match kind {
            "exec" => Runs::Exec(self.consumer()?, self.exec()?),
            "url" => Runs::Url(self.consumer()?, Box::new(self.endpoint()?)),
            _ => Runs::Command(self.service()?),
        };
        Ok(Component { name, instances, env, runs })
    }

    /// Rejects the keys that do not apply to this kind of component.
    fn check_keys(&self, kind: &str) -> Result<(), String> {
        let keys: &[(&str, bool, &[&str])] = &[
            ("queue", self.queue.is_some(), &["exec", "url"]),
            ("queues", self.queues.is_some(), &["exec", "url"]),
            ("kinds", self.kinds.is_some(), &["exec", "url"]),
            ("concurrency", self.concurrency.is_some(), &["exec", "url"]),
            ("max_in_flight", self.max_in_flight.is_some(), &["exec", "url"]),
            ("run_timeout", self.run_timeout.is_some(), &["exec", "url"]),
            ("no_retry_exit_codes", self.no_retry_exit_codes.is_some(), &["exec"]),
            ("url_ca", self.url_ca.is_some(), &["url"]),
            ("secret_file", self.secret_file.is_some(), &["url"]),
            ("headers", self.headers.is_some(), &["url"]),
            ("header_files", self.header_files.is_some(), &["url"]),
            ("no_retry_statuses", self.no_retry_statuses.is_some(), &["url"]),
            ("outage_statuses", self.outage_statuses.is_some(), &["url"]),
            ("restart", self.restart.is_some(), &["command"]),
            ("max_restarts", self.max_restarts.is_some(), &["command"]),
            ("env", !self.env.is_empty(), &["exec", "command"]),
        ];
        match keys.iter().find(|(_, is_given, kinds)| *is_given && !kinds.contains(&kind)) {
            Some((key, _, kinds)) => Err(format!("`{key}` applies only with `{}`", kinds.join("` or `"))),
            None => Ok(()),
        }
    }

    fn consumer(&mut self) -> Result<Consumer, String> {
        let queues = match (self.queue.take(), self.queues.take()) {
            (Some(queue), None) => vec![queue],
            (None, Some(queues)) if !queues.is_empty() => queues,
            (Some(_), Some(_)) => return Err("`queue` and `queues` are mutually exclusive".into()),
            _ => return Err("`queue` or `queues` is missing".into()),
        };
        let concurrency = self.concurrency.unwrap_or(1);
        if concurrency == 0 || self.max_in_flight == Some(0) {
            return Err("`concurrency` and `max_in_flight` must be at least 1".into());
        }
        Ok(Consumer {
            queues: queues.into_iter().map(|queue| queue.0).collect(),
            kinds: self.kinds.take().unwrap_or_default(),
            concurrency,
            max_in_flight: self.max_in_flight,
        })
    }

    fn endpoint(self) -> Result<Settings, String> {
        let settings = Settings {
            url: Webhook::parse(self.url.unwrap_or_default().trim()).map_err(|error| format!("`url` {error}"))?,
            secret_file: self.secret_file,
            headers: self.headers.into_iter().flatten().collect(),
            header_files: self.header_files.into_iter().flatten().collect(),
            ca: self.url_ca,
            no_retry_statuses: self.no_retry_statuses.unwrap_or_default(),
            outage_statuses: self.outage_statuses.unwrap_or_default(),
            run_timeout: self.run_timeout.map(|span| span.0),
        };
        settings.checked()
    }

    fn exec(self) -> Result<Exec, String> {
        Ok(Exec {
            command: args::program(&self.exec.unwrap_or_default()).map_err(|problem| format!("`exec`: {problem}"))?,
            run_timeout: self.run_timeout.map(|span| span.0),
            no_retry_exit_codes: self.no_retry_exit_codes.into_iter().flatten().map(NonZeroU8::get).collect(),
        })
    }

    fn service(self) -> Result<Service, String> {
        let argv = self.command.unwrap_or_default();
        if argv.first().is_none_or(String::is_empty) {
            return Err("`command` must list a program and its arguments".into());
        }
        Ok(Service { argv, restart: self.restart.unwrap_or_default(), max_restarts: self.max_restarts })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Vec<Component>, String> {
        super::parse(&TextFile::decode("f", text.as_bytes()).unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_manifest_can_also_hold_a_topology() {
        for table in ["queue", "route", "alert", "schedule", "quota"] {
            let text = format!("[{table}.a]\n[[worker]]\nname = \"a\"\ncommand = [\"x\"]\n");
            assert_eq!(parse(&text).map(|components| components.len()), Ok(1), "{table}");
        }
    }

    #[test]
    fn a_manifest_is_parsed() {
        let text = r#"
            [queue]
            fetch = {}
            [route.news]
            glob = "news.>"
            queue = "fetch"
            [[worker]]
            name = "fetcher"
            queue = "default/fetch"
            kinds = ["page"]
            exec = "python3 fetcher.py"
            concurrency = 4
            run_timeout = "30s"
            no_retry_exit_codes = [65]
            [[worker]]
            name = "proxy"
            command = ["python3", "proxy.py"]
            env = { KEY = "value" }
            instances = 2
            restart = "Always"
            max_restarts = 5
        "#;
        let components = parse(text).unwrap();
        let consumer =
            Consumer { queues: vec!["fetch".into()], kinds: vec!["page".into()], concurrency: 4, max_in_flight: None };
        let exec = Exec {
            command: "python3 fetcher.py".into(),
            run_timeout: Some(Duration::from_secs(30)),
            no_retry_exit_codes: vec![65],
        };
        assert_eq!((&*components[0].name, &components[0].runs), ("fetcher", &Runs::Exec(consumer, exec)));
        let argv = vec!["python3".into(), "proxy.py".into()];
        let service = Service { argv, restart: Restart::Always, max_restarts: Some(5) };
        assert_eq!((components[1].instances, &components[1].runs), (2, &Runs::Command(service)));
        assert_eq!(components[1].env["KEY"], "value");
    }

    #[test]
    fn a_component_can_be_an_inline_table() {
        let text = r#"
            worker = [
                { name = "fetcher", queue = "fetch", exec = "python3 fetcher.py" },
                { name = "proxy", command = ["python3", "proxy.py"], instances = 2 },
            ]
            [queue]
            fetch = {}
        "#;
        let components = parse(text).unwrap();
        let parsed: Vec<_> = components.iter().map(|component| (&*component.name, component.instances)).collect();
        assert_eq!(parsed, [("fetcher", 1), ("proxy", 2)]);
        let wrong = parse(&text.replace("python3 fetcher.py", "")).unwrap_err();
        assert!(wrong.starts_with("f, line 3: worker `fetcher`"), "{wrong}");
    }

    #[test]
    fn errors_name_the_line() {
        let first = "[[worker]]\nname = \"a\"\n";
        let error = |more: &str| parse(&format!("{first}{more}")).expect_err(more);
        for (more, line, what) in [
            ("exec = \"cat\"\nqueue = \"q\"\nbogus = 1\n", "line 5", "bogus"),
            ("exec = \"cat\"\nqueue = \"q q\"\n", "line 4", "queue name"),
            ("exec = \"cat\"\nqueue = \"q\"\nrun_timeout = \"soon\"\n", "line 5", "30s"),
            ("exec = \"cat\"\nqueue = \"q\"\nconcurrency = \"many\"\n", "line 5", "concurrency"),
            ("command = [\"x\"]\nrestart = \"often\"\n", "line 4", "on-failure"),
            ("exec = \"\"\nqueue = \"q\"\n", "line 2", "must not be empty"),
            ("exec = \"cat\"\n", "line 2", "`queue` or `queues`"),
            ("exec = \"cat\"\nqueues = []\n", "line 2", "`queue` or `queues`"),
            ("exec = \"cat\"\nqueue = \"q\"\nqueues = [\"r\"]\n", "line 2", "exclusive"),
            ("exec = \"cat\"\nqueue = \"q\"\nrestart = \"never\"\n", "line 2", "`restart` applies only"),
            ("exec = \"cat\"\nqueue = \"q\"\nconcurrency = 0\n", "line 2", "at least 1"),
            ("command = [\"x\"]\nqueue = \"q\"\n", "line 2", "`queue` applies only"),
            ("exec = \"cat\\u0000\"\nqueue = \"q\"\n", "line 2", "NUL"),
            ("command = []\n", "line 2", "list a program"),
            ("command = [\"x\"]\nexec = \"cat\"\n", "line 2", "exclusive"),
            ("command = [\"x\"]\ninstances = 0\n", "line 2", "instances"),
            ("command = [\"x\"]\nenv = { \"A=B\" = \"c\" }\n", "line 2", "A=B"),
            ("url = \"app\"\nqueue = \"q\"\n", "line 2", "`url` must start with http"),
            ("url = \"http://app\"\nexec = \"cat\"\n", "line 2", "exclusive"),
            ("url = \"http://app\"\nenv = { A = \"b\" }\n", "line 2", "only with `exec` or `command`"),
            ("url = \"http://app\"\nqueue = \"q\"\nno_retry_statuses = [200]\n", "line 2", "300"),
            ("exec = \"cat\"\nsecret_file = \"s\"\n", "line 2", "only with `url`"),
            ("", "line 2", "`exec`"),
            ("command = [\"x\"]\n[[worker]]\nname = \"a\"\ncommand = [\"x\"]\n", "line 5", "used on line 2"),
        ] {
            let error = error(more);
            assert!(error.contains(line) && error.contains(what), "{more}: {error}");
        }
        assert!(parse("").unwrap_err().contains("[[worker]]"));
        assert!(parse("[worker]\n").unwrap_err().contains("line 1"));
        assert!(parse("[[worker]]\ncommand = [\"x\"]\n").unwrap_err().contains("name"));
        assert!(parse("[[worker]]\nname = \"../a\"\ncommand = [\"x\"]\n").unwrap_err().contains("line 2"));
    }

    #[test]
    fn components_and_instances_are_limited() {
        let all = |count: usize| {
            let one = |n| format!("[[worker]]\nname = \"w{n}\"\ncommand = [\"x\"]\n");
            parse(&(0..count).map(one).collect::<String>())
        };
        assert_eq!(all(limits::MONITOR_MAX_COMPONENTS).unwrap().len(), limits::MONITOR_MAX_COMPONENTS);
        assert!(all(limits::MONITOR_MAX_COMPONENTS + 1).unwrap_err().contains("1000"));
        let instances = |n: u32| parse(&format!("[[worker]]\nname = \"a\"\ncommand = [\"x\"]\ninstances = {n}\n"));
        assert!(instances(limits::MONITOR_MAX_INSTANCES).is_ok());
        assert!(instances(limits::MONITOR_MAX_INSTANCES + 1).unwrap_err().contains("1000"));
    }
}
