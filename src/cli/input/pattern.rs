//! The flags that match subjects: `--exact`, `--glob` and `--regex`.

use clap::Args;
use wharf_client::Pattern;

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct PatternArgs {
    /// Match exactly this subject.
    #[arg(long, value_name = "SUBJECT")]
    pub exact: Option<String>,
    /// Subject pattern: `*` matches one dot-separated word, and a final `>` matches one or more.
    #[arg(long, value_name = "PATTERN")]
    pub glob: Option<String>,
    /// Regular expression. It matches anywhere in the subject unless anchored with ^ and $.
    #[arg(long, value_name = "EXPRESSION")]
    pub regex: Option<String>,
}

impl PatternArgs {
    pub fn pattern(self) -> Option<Pattern> {
        let Self { exact, glob, regex } = self;
        exact.map(Pattern::Exact).or(glob.map(Pattern::Glob)).or(regex.map(Pattern::Regex))
    }
}
