//! Wording: durations, counts, lists and shell commands.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_util::terminal::quote;

use super::advice::Change;

/// Characters of one fact or log line.
const MAX_LENGTH: usize = 1000;
/// Items that a list names.
const MAX_ITEMS: usize = 5;

/// `45s`, `3m`, `2h`, `4d`.
pub(super) fn duration(seconds: i64) -> String {
    match seconds.max(0) {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ ..7200 => format!("{}m", seconds / 60),
        seconds @ ..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// `a, b, c, d, e and 3 more`, or `none`.
pub(super) fn some<T: AsRef<str>>(all: impl IntoIterator<Item = T>) -> String {
    let mut all = all.into_iter();
    let first = all.by_ref().take(MAX_ITEMS);
    let first: Vec<String> = first.map(|it| it.as_ref().to_owned()).collect();
    match all.count() {
        _ if first.is_empty() => "none".to_owned(),
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// A number, a name or a percentage, without quotes.
pub(super) fn plain(value: &IntOrString) -> String {
    match value {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(text) => text.clone(),
    }
}

pub(super) fn shorten(text: &str) -> String {
    match text.char_indices().nth(MAX_LENGTH) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// The text between the first `before` and the next `after`.
pub(super) fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    Some(text.split_once(before)?.1.split_once(after)?.0)
}

/// A command that a step advises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Command {
    /// Quoted for a POSIX shell.
    pub(super) line: String,
    pub(super) change: Option<Change>,
}

impl Command {
    pub(super) fn new<'a>(words: impl Iterator<Item = &'a str>) -> Option<Self> {
        let quoted: Option<Vec<_>> = words.map(quote).collect();
        Some(Self {
            line: quoted?.join(" "),
            change: None,
        })
    }
}

/// `kubectl WORDS… -n NAMESPACE MORE…`; `None` if a word has characters that a terminal must not receive.
pub(super) fn kubectl(words: &[&str], namespace: &str, more: &[&str]) -> Option<Command> {
    let scope = ["-n", namespace];
    let scope = if namespace.is_empty() {
        &[][..]
    } else {
        &scope[..]
    };
    let all = ["kubectl"].iter().chain(words).chain(scope).chain(more);
    Some(Command {
        change: Change::of(words, namespace),
        ..Command::new(all.copied())?
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_shell_reads_a_quoted_word_as_it_was(word in "[ -~é]{0,12}") {
            let script = format!("printf '[%s]' {}", quote(&word).unwrap());
            let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            prop_assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("[{word}]"));
        }
    }

    #[test]
    fn a_command_with_a_control_character_is_not_offered() {
        assert_eq!(kubectl(&["get", "role/a\nb"], "", &[]), None);
        assert_eq!(
            kubectl(&["get", "role/a b"], "shop", &["-o", "yaml"])
                .unwrap()
                .line,
            "kubectl get 'role/a b' -n shop -o yaml"
        );
    }

    #[test]
    fn long_lists_and_lines_are_cut() {
        assert_eq!(
            some("abcdefg".matches(|_| true)),
            "a, b, c, d, e and 2 more"
        );
        assert_eq!(shorten(&"é".repeat(2000)).chars().count(), 1001);
    }
}
