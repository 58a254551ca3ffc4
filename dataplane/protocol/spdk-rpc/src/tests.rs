use serde_json::{Value, json};

use super::*;

fn decode(text: &str) -> Result<Option<Message>, Error> {
    Decoder::default().decode(&mut text.as_bytes())
}

#[test]
fn messages_are_found_wherever_the_stream_is_split() {
    let stream = br#" {"method":"a\"}\\","id":"x"} [{"method":"b","params":{"c":[]}}]"#;
    let expected = [
        Message::Single(Request { id: Some("x".into()), call: Ok(Call::new("a\"}\\", Value::Null)) }),
        Message::Batch(vec![Request { id: None, call: Ok(Call::new("b", json!({ "c": [] }))) }]),
    ];
    for size in 1..=stream.len() {
        let (mut decoder, mut found) = (Decoder::default(), Vec::new());
        for mut chunk in stream.chunks(size) {
            found.extend(std::iter::from_fn(|| decoder.decode(&mut chunk).unwrap()));
        }
        assert_eq!(found, expected);
    }
}

#[test]
fn limits_apply_before_a_message_ends() {
    for text in ["[".repeat(DEPTH_MAX), format!("[{}", " ".repeat(MESSAGE_BYTES_MAX - 1))] {
        assert_eq!(decode(&text), Ok(None));
        assert!(decode(&format!("{text}[")).unwrap_err().message.contains("at most"));
    }
}

#[test]
fn invalid_requests_are_answered() {
    for text in ["}", "GET /", "{]"] {
        assert_eq!(decode(text).unwrap_err().code, -32700);
    }
    for text in ["[]", "{}", r#"{"method":"a","id":[]}"#, r#"{"method":"a","jsonrpc":"1.0"}"#] {
        let Ok(Some(Message::Single(request))) = decode(text) else { panic!("{text}") };
        assert_eq!((request.id, request.call.unwrap_err().code), (Some(Value::Null), -32600));
    }
}

#[test]
fn responses_are_ascii() {
    let text = response(&1.into(), Ok("\u{e4}\u{1d11e}".into()));
    assert_eq!(text, r#"{"jsonrpc":"2.0","id":1,"result":"\u00e4\ud834\udd1e"}"#);
}

#[test]
fn no_parameter_is_dropped_in_silence() {
    let ignored = Ignored::default();
    let given = json!({ "off": 0, "on": 1, "inner": { "pool": 4 }, "null": null, "typo": 1 });
    let mut params = Params::new(given, &ignored).unwrap();
    params.object("inner").unwrap().tuning(&["pool", "absent"]);
    assert_eq!(ignored.take(), ["pool"]);
    assert!(params.refuse(&["off", "on"], "DIF").unwrap_err().message.ends_with("DIF (on)"));
    assert!(params.finish().unwrap_err().message.contains("typo"));
}

#[test]
fn batches_of_a_configuration_are_flattened() {
    let text = br#"{"subsystems":[{"config":null},{"config":[{"method":"a"},[{"method":"b"}]]}]}"#;
    assert_eq!(parse_config(text).unwrap(), ["a", "b"].map(|method| Call::new(method, Value::Null)));
    assert!(parse_config(br#"{"subsystems":[{"config":[1]}]}"#).is_err());
}
