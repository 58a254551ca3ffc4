//! Errors with their causes as one sentence for people.

use std::error::Error;

use basalt_input::shorten;

/// Joins an error and its causes with colons. A cause that the text already includes is left out, and
/// long input that a message quotes is cut.
#[must_use]
pub fn sentence(error: &(dyn Error + 'static)) -> String {
    let mut whole = error.to_string();
    let mut text = shorten(&whole);
    let mut next = error.source();
    while let Some(cause) = next {
        let message = cause.to_string();
        if !whole.contains(&message) {
            (whole, text) = (format!("{whole}: {message}"), format!("{text}: {}", shorten(&message)));
        }
        next = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use std::fmt;

    use super::*;

    #[derive(Debug)]
    struct Layer(&'static str, Option<Box<Layer>>);

    impl fmt::Display for Layer {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.0)
        }
    }

    impl Error for Layer {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            self.1.as_deref().map(|layer| layer as &(dyn Error + 'static))
        }
    }

    fn of(layers: &[&'static str]) -> String {
        let below = layers.iter().rev().fold(None, |below, message| Some(Box::new(Layer(message, below))));
        sentence(&*below.unwrap())
    }

    #[test]
    fn long_input_is_cut() {
        let text = of(&["a", "x".repeat(900_000).leak(), "c"]);
        assert_eq!(text, format!("a: {0}[...]{0}: c", "x".repeat(50)));
    }

    #[test]
    fn a_cause_is_said_once() {
        assert_eq!(of(&["cannot listen", "in use"]), "cannot listen: in use");
        assert_eq!(of(&["cannot listen: in use", "in use"]), "cannot listen: in use");
        assert_eq!(of(&["a: b", "b", "c"]), "a: b: c");
        assert_eq!(of(&["a: b: c", "b: c", "c"]), "a: b: c");
    }
}
