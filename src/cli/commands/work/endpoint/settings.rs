//! The settings of an HTTP worker, from flags or from a manifest.

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use http::Uri;
use wharf_base::types::Webhook;

use super::request;
use crate::input::args;

const HEADING: &str = "HTTP delivery";

// Values that can hold a secret are not parsed by clap, whose errors quote them.
#[derive(Args, Debug)]
#[group(id = "http", conflicts_with_all = ["exec", "no_retry_exit_codes", "manifest", "logs", "grace"])]
pub struct Flags {
    /// Post each package to this http:// or https:// URL.
    #[arg(long, value_name = "URL", help_heading = HEADING)]
    url: Option<String>,
    /// Sign requests with each secret in this file. It is read again when it changes, and overrides WHARF_SIGNING_SECRET.
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    secret_file: Option<PathBuf>,
    /// Add a header to each request. Can be repeated.
    #[arg(long = "header", value_name = "NAME: VALUE", help_heading = HEADING)]
    headers: Vec<String>,
    /// Add a header whose value is in a file, which keeps it off the command line. Can be repeated.
    #[arg(long = "header-file", value_name = "NAME=FILE", value_parser = args::label, help_heading = HEADING)]
    header_files: Vec<(String, String)>,
    /// Verify the URL's certificate with the CAs in this PEM file [default: the system's CAs]
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    url_ca: Option<PathBuf>,
    /// If the response has this status, do not retry: the package becomes DEAD at once. Can be repeated.
    #[arg(long = "no-retry-status", value_name = "STATUS", value_delimiter = ',', help_heading = HEADING)]
    no_retry_statuses: Vec<u16>,
    /// Like 502 and 503, this status means that the application is down, so it costs no attempt. Can be repeated.
    #[arg(long = "outage-status", value_name = "STATUS", value_delimiter = ',', help_heading = HEADING)]
    outage_statuses: Vec<u16>,
}

impl Flags {
    /// Returns `None` without `--url`.
    pub fn settings(self, run_timeout: Option<Duration>) -> Result<Option<Settings>, String> {
        let Self { url, secret_file, headers, header_files, url_ca, no_retry_statuses, outage_statuses } = self;
        let Some(url) = url else { return Ok(None) };
        let split = |header: &String| header.split_once(':').map(|(name, value)| (name.to_owned(), value.to_owned()));
        let settings = Settings {
            url: Webhook::parse(url.trim()).map_err(|error| format!("--url {error}"))?,
            secret_file,
            headers: headers.iter().map(split).collect::<Option<_>>().ok_or("--header: expected 'NAME: VALUE'")?,
            header_files: header_files.into_iter().map(|(name, file)| (name, file.into())).collect(),
            ca: url_ca,
            no_retry_statuses,
            outage_statuses,
            run_timeout,
        };
        settings.checked().map(Some)
    }
}

/// See [`Flags`].
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    pub url: Webhook,
    pub secret_file: Option<PathBuf>,
    pub headers: Vec<(String, String)>,
    pub header_files: Vec<(String, PathBuf)>,
    pub ca: Option<PathBuf>,
    pub no_retry_statuses: Vec<u16>,
    pub outage_statuses: Vec<u16>,
    pub run_timeout: Option<Duration>,
}

impl Settings {
    /// Validates everything but the contents of files.
    pub fn checked(self) -> Result<Self, String> {
        Uri::try_from(self.url.target()).map_err(|error| format!("the URL is invalid: {error}"))?;
        if self.ca.is_some() && !self.url.is_secure() {
            return Err("a CA file applies only to an https:// URL".into());
        }
        if self.run_timeout == Some(Duration::ZERO) {
            return Err("the run timeout must be greater than 0".into());
        }
        for (what, statuses) in [("no-retry", &self.no_retry_statuses), ("outage", &self.outage_statuses)] {
            if let Some(status) = statuses.iter().find(|status| !(300..600).contains(*status)) {
                return Err(format!("the {what} status {status} must be between 300 and 599"));
            }
        }
        if let Some(status) = self.outage_statuses.iter().find(|status| self.no_retry_statuses.contains(status)) {
            return Err(format!("the status {status} cannot be both a no-retry status and an outage status"));
        }
        let mut names = HashSet::new();
        let given = self.headers.iter().map(|(name, value)| (name, value.as_str()));
        for (name, value) in given.chain(self.header_files.iter().map(|(name, _)| (name, ""))) {
            if let Some(name) = names.replace(request::extra_header(name, value)?.0.to_string()) {
                return Err(format!("header `{name}` is given more than once"));
            }
        }
        Ok(self)
    }
}
