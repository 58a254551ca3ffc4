//! Framing. Messages have no length and no separator, so each ends where its first bracket closes.

use crate::{Error, Message};

/// Longest message. It is refused at the first byte beyond.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Deepest nesting of objects and arrays. A message is refused at the first bracket beyond.
pub const DEPTH_MAX: usize = 32;

/// Decoder of one connection. It scans each byte once, however the stream is split.
#[derive(Debug, Default)]
pub struct Decoder {
    message: Vec<u8>,
    depth: usize,
    state: State,
}

#[derive(Debug, Default, Clone, Copy)]
enum State {
    #[default]
    Structure,
    String,
    Escape,
}

impl Decoder {
    /// Takes bytes from the front of `input` until a message is complete. `None`: it needs more.
    ///
    /// # Errors
    /// The stream is not JSON, or exceeds a limit. The connection must be closed.
    pub fn decode(&mut self, input: &mut &[u8]) -> Result<Option<Message>, Error> {
        while let Some(&byte) = input.split_off_first() {
            if self.depth == 0 && !matches!(byte, b'{' | b'[') {
                if byte.is_ascii_whitespace() {
                    continue;
                }
                return Err(Error::parse("a request is a JSON object, or an array of them"));
            }
            match (self.state, byte) {
                (State::Structure, b'{' | b'[') => self.depth += 1,
                (State::Structure, b'}' | b']') => self.depth -= 1,
                (State::Structure, b'"') | (State::Escape, _) => self.state = State::String,
                (State::String, b'"') => self.state = State::Structure,
                (State::String, b'\\') => self.state = State::Escape,
                _ => {}
            }
            if self.depth > DEPTH_MAX {
                return Err(Error::parse(format!("a request has at most {DEPTH_MAX} levels of nesting")));
            }
            if self.message.len() == MESSAGE_BYTES_MAX {
                return Err(Error::parse(format!("a request has at most {MESSAGE_BYTES_MAX} bytes")));
            }
            self.message.push(byte);
            if self.depth == 0 {
                let value = serde_json::from_slice(&std::mem::take(&mut self.message));
                return Ok(Some(Message::of(value.map_err(Error::parse)?)));
            }
        }
        Ok(None)
    }
}
