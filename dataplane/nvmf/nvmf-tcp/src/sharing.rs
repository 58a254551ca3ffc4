//! Negotiation of a shared connection (docs/internals/shared-connections.md).

use std::sync::LazyLock;

use basalt_nvme_wire::pdu::{Digests, INITIALIZE_LEN, InitializeRequest, InitializeResponse};
use basalt_stream::Greeting;

/// Last bytes of both PDUs, which TCP figures 17 and 18 reserve.
const MAGIC: &[u8] = b"BSLTMUX1";

pub(crate) static GREETING: LazyLock<Greeting> = LazyLock::new(|| {
    let marked = |pdu: [u8; INITIALIZE_LEN]| [&pdu[..INITIALIZE_LEN - MAGIC.len()], MAGIC].concat();
    let (data_alignment, digests) = (4, Digests::default());
    Greeting {
        request: marked(InitializeRequest { data_alignment, digests, r2t_max: 1 }.emit()),
        answer: marked(InitializeResponse { data_alignment, digests, host_data_max: 4096 }.emit()),
    }
});
