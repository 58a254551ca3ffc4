//! Bounds on the input that an error repeats. Cuts are in the middle, since a message begins with the place
//! and ends with the remedy.

/// Most characters of a quoted line or value.
pub const LINE_CHARS_MAX: usize = 100;
/// Longest word that a message keeps whole. Paths, NQNs and names of objects fit.
const WORD_BYTES_MAX: usize = 300;
/// Longest message that is kept whole. A longer one is mostly input.
const MESSAGE_BYTES_MAX: usize = 2_000;
/// Characters that remain of a longer message.
const CUT_MESSAGE_CHARS: usize = 400;

/// Returns a text as one line. Of several lines, or of more than `chars_max` characters, only the beginning
/// of the first line and the end of the last remain. Control characters become spaces.
#[must_use]
pub fn excerpt(text: &str, chars_max: usize) -> String {
    let text = text.trim_end_matches(['\r', '\n']);
    if !text.contains('\n') && text.chars().nth(chars_max).is_none() {
        return text.replace(char::is_control, " ");
    }
    let head = String::from_iter(text.chars().take_while(|c| *c != '\n').take(chars_max / 2));
    let tail = text.char_indices().rev().take_while(|(_, c)| *c != '\n').take(chars_max / 2).last();
    format!("{head}[...]{}", tail.map_or("", |(start, _)| &text[start..])).replace(char::is_control, " ")
}

/// Bounds a message that may quote input at any place. An ordinary message stays as it is.
#[must_use]
pub fn shorten(message: &str) -> String {
    let mut text = String::new();
    for word in message.split_inclusive([' ', '\n']) {
        let bare = word.trim_end();
        if bare.len() > WORD_BYTES_MAX {
            text.extend([excerpt(bare, LINE_CHARS_MAX).as_str(), &word[bare.len()..]]);
        } else {
            text.push_str(word);
        }
    }
    if text.len() > MESSAGE_BYTES_MAX { excerpt(&text, CUT_MESSAGE_CHARS) } else { text }
}

/// Returns the bounded first line of a parser's error. Further lines quote the file, which may hold keys.
#[must_use]
pub fn first_line(error: &dyn std::fmt::Display) -> String {
    shorten(error.to_string().lines().next().unwrap_or_default()).replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excerpt_is_one_short_line() {
        assert_eq!(excerpt("a\x1bcd\r\n", 4), "a cd");
        assert_eq!(excerpt("\u{e9}bcd\u{e9}", 4), "\u{e9}b[...]d\u{e9}");
        assert_eq!(excerpt("begin\nsecret\nend\n", 100), "begin[...]end");
    }

    #[test]
    fn a_shortened_message_keeps_its_place_and_remedy() {
        assert_eq!(shorten("two\n  lines "), "two\n  lines ");
        for unit in ["x", "\u{e9}", "x ", "x\n"] {
            let text = shorten(&format!("the name {} is wrong: use letters", unit.repeat(100_000)));
            assert!(text.starts_with("the name ") && text.ends_with(" is wrong: use letters"), "{text}");
            assert!(text.len() < 420 && !text.contains('\n'), "{text}");
        }
    }
}
