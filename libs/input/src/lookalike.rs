//! Characters that web pages and word processors put in place of plain ones. An error that quotes them looks
//! as if it refused correct input.

/// Names the first such character of a line, with its remedy.
#[must_use]
pub fn lookalike(line: &str) -> Option<String> {
    line.chars().zip(1..).find_map(|(character, column): (char, usize)| {
        let (name, remedy) = match character {
            '\u{a0}' | '\u{2007}' | '\u{202f}' => ("a no-break space", "type a plain space"),
            '\u{2000}'..='\u{200a}' | '\u{3000}' => ("a typographic space", "type a plain space"),
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
                ("an invisible character", "delete it")
            }
            '\u{2010}'..='\u{2015}' | '\u{2212}' => ("a typographic dash", "type - or --"),
            '\u{2018}'..='\u{201f}' => ("a typographic quote", "type ' or \""),
            _ => return None,
        };
        Some(format!("{name} (U+{:04X}) in column {column}: {remedy}", u32::from(character)))
    })
}

/// Names the first such character of a file with its line. Comments, which begin with `#`, are left out.
#[must_use]
pub fn lookalike_in_file(text: &str) -> Option<String> {
    text.lines()
        .zip(1_usize..)
        .find_map(|(line, number)| Some(format!("line {number} has {}", lookalike(line.split('#').next()?)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lookalike_is_named_with_its_place() {
        assert_eq!(lookalike_in_file("caf\u{e9}: 1 # a\u{a0}b"), None);
        assert_eq!(
            lookalike_in_file("# \u{2014}\r\n\u{e9}:\u{a0}1").unwrap(),
            "line 2 has a no-break space (U+00A0) in column 3: type a plain space"
        );
        for (text, name) in [("\u{2013}wait", "dash"), ("\u{201c}a", "quote"), ("a\u{200b}", "invisible")] {
            assert!(lookalike(text).unwrap().contains(name), "{text}");
        }
    }
}
