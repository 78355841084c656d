//! Parses and redacts the `http://` and `https://` URLs of webhooks.

use std::fmt;

/// A validated webhook URL. Its path or query can contain a secret, so `Debug` shows only the host and port.
#[derive(Clone, PartialEq, Eq)]
pub struct Webhook {
    is_secure: bool,
    authority: String,
    has_port: bool,
    target: String,
}

/// Why a string is not a valid webhook URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("must start with http:// or https://")]
    NoHttp,
    #[error("must not contain a user name or password; put a token in the path or query instead")]
    Credentials,
    #[error("must have a valid host and port, as in http://host:8080/path")]
    NoHost,
    #[error("must be printable ASCII with no spaces or fragment; percent-encode other characters")]
    Malformed,
}

impl Webhook {
    pub fn parse(text: &str) -> Result<Self, Error> {
        let begins = |scheme: &str| text.get(..scheme.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(scheme));
        let is_secure = begins("https://");
        let scheme = if is_secure { "https://" } else { "http://" };
        if !begins(scheme) {
            return Err(Error::NoHttp);
        }
        let ok = |byte: u8| byte.is_ascii_graphic() && !b"#\"<>\\^`{|}".contains(&byte);
        if !text.bytes().all(ok) {
            return Err(Error::Malformed);
        }
        let rest = &text[scheme.len()..];
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        if authority.contains('@') {
            return Err(Error::Credentials);
        }
        // Colons inside brackets belong to an IPv6 address.
        let port = authority.rsplit_once(':').filter(|(_, port)| !port.contains(']'));
        let host = port.map_or(authority, |(host, _)| host);
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let host_ok = !bare.is_empty()
            && bare.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_' | b':'));
        let colons_ok = !bare.contains(':') || bare.len() < host.len();
        if !host_ok || !colons_ok || port.is_some_and(|(_, port)| port.parse::<u16>().is_err()) {
            return Err(Error::NoHost);
        }
        let slash = if target.starts_with('/') { "" } else { "/" };
        let target = format!("{slash}{target}");
        Ok(Self { is_secure, authority: authority.to_owned(), has_port: port.is_some(), target })
    }

    /// Whether the URL uses HTTPS.
    pub fn is_secure(&self) -> bool {
        self.is_secure
    }

    /// The `host:port` to connect to. It is safe to display.
    pub fn addr(&self) -> String {
        let usual = if self.is_secure { 443 } else { 80 };
        if self.has_port { self.authority.clone() } else { format!("{}:{usual}", self.authority) }
    }

    /// The name that the server's certificate must have: a host name, or an IP address without brackets.
    pub fn name(&self) -> &str {
        let port = self.authority.rsplit_once(':').filter(|_| self.has_port);
        port.map_or(self.authority.as_str(), |(host, _)| host).trim_start_matches('[').trim_end_matches(']')
    }

    /// The value of the `Host` header.
    pub fn host(&self) -> &str {
        &self.authority
    }

    /// Stands for a secret in responses, and for the stored one in requests.
    pub const REDACTED: &str = "<redacted>";

    /// A URL without its path and query, which can hold a token.
    pub fn redact(url: &str) -> String {
        match Self::parse(url) {
            Ok(hook) if hook.target() != "/" => {
                format!("{}://{}/{}", if hook.is_secure() { "https" } else { "http" }, hook.host(), Self::REDACTED)
            }
            _ => url.to_owned(),
        }
    }

    /// The path and query, which must not be logged.
    pub fn target(&self) -> &str {
        &self.target
    }
}

impl fmt::Debug for Webhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Webhook({})", self.addr())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_or_rejected() {
        let parts =
            |text| Webhook::parse(text).map(|hook| (hook.addr(), hook.host().to_owned(), hook.target().to_owned()));
        let ok = |addr: &str, host: &str, target: &str| Ok((addr.to_owned(), host.to_owned(), target.to_owned()));
        assert_eq!(parts("http://ops"), ok("ops:80", "ops", "/"));
        assert_eq!(parts("HTTP://ops.example:9/a/b?c=d"), ok("ops.example:9", "ops.example:9", "/a/b?c=d"));
        assert_eq!(parts("http://ops?c"), ok("ops:80", "ops", "/?c"));
        assert_eq!(parts("http://[::1]:9/"), ok("[::1]:9", "[::1]:9", "/"));
        assert_eq!(parts("http://[::1]"), ok("[::1]:80", "[::1]", "/"));
        assert_eq!(parts("HTTPS://ops/a"), ok("ops:443", "ops", "/a"));
        assert_eq!(parts("https://ops:8443"), ok("ops:8443", "ops:8443", "/"));
        for (text, error) in [
            ("ops", Error::NoHttp),
            ("ftp://ops", Error::NoHttp),
            ("https:/ops", Error::NoHttp),
            ("https://me:secret@ops", Error::Credentials),
            ("http://me:secret@ops", Error::Credentials),
            ("http://", Error::NoHost),
            ("https://", Error::NoHost),
            ("http:///a", Error::NoHost),
            ("http://ops:x", Error::NoHost),
            ("http://::1/", Error::NoHost),
            ("http://ops/a b", Error::Malformed),
            ("http://ops/#a", Error::Malformed),
        ] {
            assert_eq!(Webhook::parse(text).err(), Some(error), "{text}");
        }
    }

    #[test]
    fn the_certificate_name_is_the_bare_host() {
        for (text, is_secure, name) in [
            ("http://ops", false, "ops"),
            ("https://ops.example:8443/a:b", true, "ops.example"),
            ("https://[::1]", true, "::1"),
            ("https://[::1]:9", true, "::1"),
        ] {
            let hook = Webhook::parse(text).unwrap();
            assert_eq!((hook.is_secure(), hook.name()), (is_secure, name), "{text}");
        }
    }

    #[test]
    fn a_secret_is_not_shown() {
        let hook = Webhook::parse("http://ops/token?key=secret").unwrap();
        assert_eq!(format!("{hook:?}"), "Webhook(ops:80)");
    }
}
