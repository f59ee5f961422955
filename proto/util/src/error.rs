//! Error chains. Our errors do not repeat their source, so a message for a user needs the whole chain.

use std::error::Error;

/// An error and its sources on one line: `failed to create /x: permission denied`.
pub fn chain(error: &dyn Error) -> String {
    let messages =
        std::iter::once(error.to_string()).chain(sources(error).map(ToString::to_string));
    messages.collect::<Vec<_>>().join(": ")
}

/// The innermost source, or the error itself if it has none.
pub fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    sources(error).last().unwrap_or(error)
}

fn sources(error: &dyn Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(error.source(), |&error| error.source())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Step(&'static str, #[source] Option<Box<Step>>);

    #[test]
    fn sources_are_followed_to_the_end() {
        let mut source = None;
        for (message, expected) in [("c", "c"), ("b", "b: c"), ("a", "a: b: c")] {
            let error = Step(message, source);
            assert_eq!(chain(&error), expected);
            assert_eq!(root_cause(&error).to_string(), "c");
            source = Some(Box::new(error));
        }
    }
}
