//! Loads the signing secrets and extra headers, signs requests in the Standard Webhooks format, and redacts responses.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request};
use parking_lot::Mutex;
use ring::hmac;
use tokio::time::Instant;
use wharf_base::input::TextFile;
use wharf_base::types::{Wall, Webhook, limits};

use super::{Settings, request};
use crate::output;

pub const SECRET_VARIABLE: &str = "WHARF_SIGNING_SECRET";
/// The minimum of the Standard Webhooks specification.
const MIN_KEY_BYTES: usize = 24;
const MAX_SECRETS: usize = 8;
/// Redacting shorter words would garble a message.
const MIN_REDACTED_BYTES: usize = 6;

/// Credentials that follow their files.
pub struct Source {
    settings: Settings,
    dir: PathBuf,
    /// False if a file is a pipe, which can be read only once.
    reloads: bool,
    loaded: Mutex<(Arc<Credentials>, Instant)>,
}

impl Source {
    pub fn open(settings: &Settings, dir: &Path) -> Result<Self, String> {
        let credentials = Credentials::load(settings, dir)?;
        if credentials.keys.is_empty() {
            let addr = settings.url.addr();
            output::warning(&format!("requests to {addr} are not signed; name a secret file or set {SECRET_VARIABLE}"));
        }
        let mut files = settings.header_files.iter().map(|(_, path)| path).chain(&settings.secret_file);
        let reloads = files.all(|path| dir.join(path).is_file());
        let loaded = Mutex::new((Arc::new(credentials), Instant::now()));
        Ok(Self { settings: settings.clone(), dir: dir.to_owned(), reloads, loaded })
    }

    pub fn current(&self) -> Arc<Credentials> {
        let (credentials, read_at) = &mut *self.loaded.lock();
        if self.reloads && read_at.elapsed() >= Duration::from_millis(limits::CREDENTIAL_CHECK_MS) {
            *read_at = Instant::now();
            match Credentials::load(&self.settings, &self.dir) {
                Ok(loaded) => *credentials = Arc::new(loaded),
                Err(why) => output::warning(&format!("{why}; keeping the previous secrets and headers")),
            }
        }
        credentials.clone()
    }
}

pub struct Credentials {
    pub headers: HeaderMap,
    keys: Vec<hmac::Key>,
    /// Texts that must not appear in a failure message.
    private: Vec<String>,
}

impl Credentials {
    fn load(settings: &Settings, dir: &Path) -> Result<Self, String> {
        let read = |path: &PathBuf| TextFile::read(&dir.join(path)).map_err(|error| error.to_string());
        let secrets = match &settings.secret_file {
            Some(path) => Some(read(path).map(|file| (file.name().to_owned(), file.text().to_owned()))?),
            None => std::env::var_os(SECRET_VARIABLE)
                .map(|text| (SECRET_VARIABLE.to_owned(), text.to_string_lossy().into_owned())),
        };
        let keys = secrets.as_ref().map(|(name, text)| keys(name, text)).transpose()?.unwrap_or_default();
        let mut given = settings.headers.clone();
        for (name, path) in &settings.header_files {
            let file = read(path)?;
            if file.text().trim().is_empty() {
                return Err(format!("{}: the file is empty", file.name()));
            }
            given.push((name.clone(), file.text().to_owned()));
        }
        let headers = given.iter().map(|(name, value)| request::extra_header(name, value)).collect::<Result<_, _>>()?;
        let texts = given.into_iter().chain(secrets).map(|(_, text)| text);
        Ok(Self { headers, keys, private: texts.chain([settings.url.target().to_owned()]).collect() })
    }

    /// Adds the `webhook-` headers. Returns the signatures, if there is a secret.
    pub fn sign(&self, request: &mut Request<Bytes>, id: &str, now: Wall) -> Option<String> {
        let seconds = now.0 / 1_000;
        let sign = |key| {
            let mut context = hmac::Context::with_key(key);
            context.update(format!("{id}.{seconds}.").as_bytes());
            context.update(request.body());
            format!("v1,{}", STANDARD.encode(context.sign()))
        };
        let signatures = self.keys.iter().map(sign).reduce(|all, one| format!("{all} {one}"));
        let ascii = |text: &str| HeaderValue::try_from(text).expect("hexadecimal and base64 are valid in a header");
        let headers = request.headers_mut();
        headers.insert("webhook-id", ascii(id));
        headers.insert("webhook-timestamp", seconds.into());
        if let Some(signatures) = &signatures {
            headers.insert("webhook-signature", ascii(signatures));
        }
        signatures
    }

    /// Removes secrets from an error page. It also looks for their words, because a page may escape punctuation.
    pub fn redact(&self, page: &str, signatures: Option<&str>) -> String {
        let texts = self.private.iter().map(String::as_str).chain(signatures).flat_map(str::split_whitespace);
        let words = texts.flat_map(|text| text.split(|c: char| !c.is_ascii_alphanumeric()).chain([text]));
        let mut words: Vec<_> = words.filter(|word| word.len() >= MIN_REDACTED_BYTES).collect();
        words.sort_by_key(|word| Reverse(word.len()));
        words.into_iter().fold(page.to_owned(), |page, word| page.replace(word, Webhook::REDACTED))
    }
}

/// Parses one secret per line. The prefix is required, so that a wrapped line is not taken for a second secret.
fn keys(source: &str, text: &str) -> Result<Vec<hmac::Key>, String> {
    let mut keys = Vec::new();
    for (line, number) in text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty()) {
        let key = line.strip_prefix("whsec_").and_then(|key| STANDARD_NO_PAD.decode(key.trim_end_matches('=')).ok());
        let key = key.filter(|key| key.len() >= MIN_KEY_BYTES).ok_or_else(|| {
            format!(
                "{source}, line {number}: expected `whsec_` followed by at least {MIN_KEY_BYTES} bytes in base64, as \
                 from `echo whsec_$(openssl rand -base64 32)`"
            )
        })?;
        keys.push(hmac::Key::new(hmac::HMAC_SHA256, &key));
    }
    match keys.len() {
        0 => Err(format!("{source} contains no secret")),
        1..=MAX_SECRETS => Ok(keys),
        _ => Err(format!("{source} contains more than {MAX_SECRETS} secrets")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_whole_lines_and_limited() {
        let line = format!("whsec_{}\n", STANDARD.encode([7; MIN_KEY_BYTES]));
        assert_eq!(keys("f", &line.repeat(MAX_SECRETS)).unwrap().len(), MAX_SECRETS);
        assert!(keys("f", &line.repeat(MAX_SECRETS + 1)).unwrap_err().contains("more than"));
        assert!(keys("f", &format!("{line}{}", &line[6..])).unwrap_err().starts_with("f, line 2:"));
        assert!(keys("f", &line[..line.len() - 5]).unwrap_err().starts_with("f, line 1:"));
    }

    #[test]
    fn an_escaped_secret_is_redacted() {
        let private = vec!["Basic abcdef/ghijkl".to_owned()];
        let credentials = Credentials { headers: HeaderMap::new(), keys: Vec::new(), private };
        assert_eq!(credentials.redact(r"bad abcdef\/ghijkl", None), r"bad <redacted>\/<redacted>");
    }
}
