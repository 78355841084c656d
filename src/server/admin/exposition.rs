//! Content negotiation for `/metrics`. Clients that accept OpenMetrics get it. Others get the Prometheus text format, in which a
//! counter's `HELP` and `TYPE` lines include the `_total` suffix.

use std::collections::HashSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    OpenMetrics,
    Text,
}

impl Format {
    pub fn from_accept(accept: &str) -> Self {
        if accept.contains("application/openmetrics-text") { Format::OpenMetrics } else { Format::Text }
    }

    pub const fn content_type(self) -> &'static str {
        match self {
            Format::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Format::Text => "text/plain; version=0.0.4; charset=utf-8",
        }
    }

    pub fn render(self, openmetrics: String) -> String {
        match self {
            Format::OpenMetrics => openmetrics,
            Format::Text => text(&openmetrics),
        }
    }
}

fn text(openmetrics: &str) -> String {
    let counter = |line: &'_ str| line.strip_prefix("# TYPE ")?.strip_suffix(" counter").map(str::to_owned);
    let counters: HashSet<String> = openmetrics.lines().filter_map(counter).collect();
    let mut out = String::with_capacity(openmetrics.len() + 64 * counters.len());
    for line in openmetrics.lines().filter(|line| *line != "# EOF") {
        let mut fields = line.splitn(4, ' ');
        match (fields.next(), fields.next(), fields.next(), fields.next()) {
            (Some("#"), Some(keyword), Some(name), Some(rest)) if counters.contains(name) => {
                out.extend(["# ", keyword, " ", name, "_total ", rest]);
            }
            _ => out.push_str(line),
        }
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPENMETRICS: &str = "# HELP a Takes a while\n# TYPE a counter\na_total{q=\"# HELP a\"} 1\n\
                               # HELP b Counts a counter\n# TYPE b gauge\nb 2\n# EOF\n";

    #[test]
    fn openmetrics_is_served_when_accepted() {
        let prometheus = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
        assert_eq!(Format::from_accept(prometheus), Format::OpenMetrics);
        assert_eq!(Format::OpenMetrics.render(OPENMETRICS.to_owned()), OPENMETRICS);
        assert_eq!((Format::from_accept("*/*"), Format::from_accept("")), (Format::Text, Format::Text));
    }

    #[test]
    fn text_format_adds_the_total_suffix_to_counter_metadata() {
        let expected = "# HELP a_total Takes a while\n# TYPE a_total counter\na_total{q=\"# HELP a\"} 1\n\
                        # HELP b Counts a counter\n# TYPE b gauge\nb 2\n";
        assert_eq!(Format::Text.render(OPENMETRICS.to_owned()), expected);
    }
}
