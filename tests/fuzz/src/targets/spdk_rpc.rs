//! SPDK's JSON-RPC: streams of requests, and saved configurations.

use basalt_spdk_rpc::{Decoder, Error, Ignored, Message, Params, Request, parse_config, response};

/// A stream means the same however it is split, and each response is one message in ASCII.
pub(super) fn run(bytes: &[u8]) {
    let whole = decode(bytes, usize::MAX);
    assert_eq!(whole, decode(bytes, 1 + bytes.len() % 7));
    let mut calls: Vec<_> = whole.into_iter().map(|request| request.and_then(|it| it.call)).collect();
    calls.extend(parse_config(bytes).into_iter().flatten().map(Ok));
    for call in calls {
        let result = call.and_then(|call| {
            let mut params = Params::new(call.params, &Ignored::default())?;
            params.refuse(&["dif_type"], "DIF")?;
            params.optional::<u32>("size")?;
            params.finish().map(|()| call.method.into())
        });
        let text = response(&1.into(), result);
        assert!(text.is_ascii() && matches!(decode(text.as_bytes(), usize::MAX)[..], [Ok(_)]), "{text}");
    }
}

fn decode(bytes: &[u8], chunk_bytes: usize) -> Vec<Result<Request, Error>> {
    let (mut decoder, mut requests) = (Decoder::default(), Vec::new());
    for mut chunk in bytes.chunks(chunk_bytes) {
        while let Some(message) = decoder.decode(&mut chunk).transpose() {
            match message {
                Ok(Message::Single(request)) => requests.push(Ok(request)),
                Ok(Message::Batch(batch)) => requests.extend(batch.into_iter().map(Ok)),
                Err(error) => {
                    requests.push(Err(error));
                    return requests;
                }
            }
        }
    }
    requests
}
