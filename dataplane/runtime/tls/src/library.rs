//! OpenSSL's settings, and its callbacks for external keys, which the crate `openssl` lacks
//! (SSL_CTX_set_psk_find_session_callback(3), SSL_CTX_set_psk_use_session_callback(3)).
#![allow(unsafe_code, reason = "calls of a C library")]

use std::ffi::{c_int, c_uchar};
use std::sync::{LazyLock, OnceLock};

use foreign_types::{ForeignType, ForeignTypeRef};
use openssl::error::ErrorStack;
use openssl::ex_data::Index;
use openssl::ssl::{
    AlpnError, Ssl, SslContext, SslMethod, SslOptions, SslRef, SslSession, SslSessionCacheMode,
    SslVerifyMode, SslVersion, select_next_proto,
};
use openssl_sys::{EVP_MD, SSL, SSL_CIPHER, SSL_CTX, SSL_SESSION, TLS1_3_VERSION};

use crate::cipher::Secret;
use crate::pair::PROTOCOLS;
use crate::{Psk, TlsError};

/// Identities of one `ClientHello` that are considered; later ones are ignored.
const IDENTITIES_MAX: usize = 8;
/// Groups of the key exchange. The default of Debian 12's OpenSSL refuses a peer that has only ffdhe3072.
const GROUPS: &str = "X25519:P-256:P-384:P-521:ffdhe2048:ffdhe3072:ffdhe4096";
const BOTH_SUITES: &str = "TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384";
/// Names of the client's and the server's first traffic secret in OpenSSL's key log.
const SECRET_LABELS: [&str; 2] = ["CLIENT_TRAFFIC_SECRET_0 ", "SERVER_TRAFFIC_SECRET_0 "];

type Find = unsafe extern "C" fn(*mut SSL, *const c_uchar, usize, *mut *mut SSL_SESSION) -> c_int;
type Use = unsafe extern "C" fn(
    *mut SSL,
    *const EVP_MD,
    *mut *const c_uchar,
    *mut usize,
    *mut *mut SSL_SESSION,
) -> c_int;

unsafe extern "C" {
    fn SSL_CTX_set_psk_find_session_callback(context: *mut SSL_CTX, callback: Find);
    fn SSL_CTX_set_psk_use_session_callback(context: *mut SSL_CTX, callback: Use);
    fn SSL_CIPHER_find(ssl: *mut SSL, code: *const c_uchar) -> *const SSL_CIPHER;
    fn SSL_SESSION_get_max_fragment_length(session: *const SSL_SESSION) -> u8;
    fn SSL_SESSION_new() -> *mut SSL_SESSION;
    fn SSL_SESSION_set1_master_key(session: *mut SSL_SESSION, key: *const c_uchar, bytes: usize) -> c_int;
    fn SSL_SESSION_set_cipher(session: *mut SSL_SESSION, cipher: *const SSL_CIPHER) -> c_int;
    fn SSL_SESSION_set_protocol_version(session: *mut SSL_SESSION, version: c_int) -> c_int;
}

/// State that the callbacks of one connection share with its owner.
struct Keys {
    own: Option<Psk>,
    offered: Vec<Vec<u8>>,
    /// Secrets of [`SECRET_LABELS`].
    traffic: [OnceLock<Secret>; 2],
}

struct Library {
    context: SslContext,
    keys: Index<Ssl, Keys>,
}

static LIBRARY: LazyLock<Option<Library>> = LazyLock::new(|| library().ok());

/// Makes a client that offers this key alone.
pub(crate) fn client(psk: &Psk) -> Result<Ssl, TlsError> {
    let mut ssl = connection(Some(psk))?;
    // No authority is trusted, so a server that answers with a certificate fails.
    ssl.set_verify(SslVerifyMode::PEER);
    ssl.set_connect_state();
    Ok(ssl)
}

/// Makes a server that accepts this key alone. Without one it only notes the identities, and fails.
pub(crate) fn server(psk: Option<&Psk>) -> Result<Ssl, TlsError> {
    let mut ssl = connection(psk)?;
    ssl.set_accept_state();
    Ok(ssl)
}

/// Identities that a server has been offered.
pub(crate) fn offered(ssl: &SslRef) -> &[Vec<u8>] {
    LIBRARY.as_ref().and_then(|library| ssl.ex_data(library.keys)).map_or(&[], |keys| &keys.offered)
}

/// Secrets with which this end sends and receives after its handshake.
pub(crate) fn traffic_secrets(ssl: &SslRef) -> Option<[Secret; 2]> {
    let (traffic, own) = (&ssl.ex_data(LIBRARY.as_ref()?.keys)?.traffic, usize::from(ssl.is_server()));
    Some([traffic[own].get()?.clone(), traffic[1 - own].get()?.clone()])
}

/// Most data in a record, if the client has asked for a limit (RFC 6066, 4).
pub(crate) fn fragment_bytes(ssl: &SslRef) -> Option<usize> {
    // SAFETY: the session lives as long as the connection.
    let code = unsafe { SSL_SESSION_get_max_fragment_length(ssl.session()?.as_ptr()) };
    (1..=4).contains(&code).then(|| 256 << code)
}

/// Keeps a traffic secret. OpenSSL hands it out only as the hexadecimal last word of a line for a key log
/// (SSL_CTX_set_keylog_callback(3)).
fn note_secret(ssl: &SslRef, line: &str) {
    if let Some(index) = SECRET_LABELS.iter().position(|label| line.starts_with(label))
        && let Some(keys) = LIBRARY.as_ref().and_then(|library| ssl.ex_data(library.keys))
        && let Some((_, digits)) = line.rsplit_once(' ')
    {
        let mut secret = Secret::new(Vec::with_capacity(digits.len() / 2));
        secret.extend((0..).map_while(|at| u8::from_str_radix(digits.get(2 * at..2 * at + 2)?, 16).ok()));
        if keys.own.as_ref().is_some_and(|own| own.secret.len() == secret.len()) {
            keys.traffic[index].get_or_init(|| secret);
        }
    }
}

fn library() -> Result<Library, ErrorStack> {
    let mut context = SslContext::builder(SslMethod::tls())?;
    context.set_min_proto_version(Some(SslVersion::TLS1_3))?;
    context.set_max_proto_version(Some(SslVersion::TLS1_3))?;
    context.set_groups_list(GROUPS)?;
    // Linux resets a queue at any record that is not data. A ticket would also use up the first nonce of
    // the traffic secret, with which our own records begin.
    context.set_num_tickets(0)?;
    context.set_options(SslOptions::NO_TICKET);
    context.set_session_cache_mode(SslSessionCacheMode::OFF);
    context.set_keylog_callback(note_secret);
    context
        .set_alpn_select_callback(|_, offered| select_next_proto(PROTOCOLS, offered).ok_or(AlpnError::NOACK));
    // SAFETY: the context is alive, and the callbacks have the types of ssl.h.
    unsafe {
        SSL_CTX_set_psk_find_session_callback(context.as_ptr(), find);
        SSL_CTX_set_psk_use_session_callback(context.as_ptr(), offer);
    }
    Ok(Library { context: context.build(), keys: Ssl::new_ex_index()? })
}

fn connection(psk: Option<&Psk>) -> Result<Ssl, TlsError> {
    let library = LIBRARY.as_ref().ok_or(TlsError::Library)?;
    let mut ssl = Ssl::new(&library.context).map_err(|_| TlsError::Library)?;
    // A server chooses its suite before it looks at keys, and then skips those of another hash.
    ssl.set_ciphersuites(psk.map_or(BOTH_SUITES, |psk| suite(psk).0)).map_err(|_| TlsError::Library)?;
    ssl.set_ex_data(
        library.keys,
        Keys { own: psk.cloned(), offered: Vec::new(), traffic: Default::default() },
    );
    Ok(ssl)
}

/// Name and code of a key's cipher suite (RFC 8446, B.4).
fn suite(psk: &Psk) -> (&'static str, [u8; 2]) {
    match psk.secret.len() {
        48 => ("TLS_AES_256_GCM_SHA384", [0x13, 0x02]),
        _ => ("TLS_AES_128_GCM_SHA256", [0x13, 0x01]),
    }
}

/// Makes the session by which OpenSSL takes an external key.
fn session(ssl: &SslRef, psk: &Psk) -> Option<SslSession> {
    // SAFETY: `ssl` is alive, and a suite's code has two bytes. The new session is owned here, and copies the
    // key.
    unsafe {
        let (cipher, raw) = (SSL_CIPHER_find(ssl.as_ptr(), suite(psk).1.as_ptr()), SSL_SESSION_new());
        let session = (!raw.is_null()).then(|| SslSession::from_ptr(raw))?;
        let is_set = !cipher.is_null()
            && SSL_SESSION_set1_master_key(raw, psk.secret.as_ptr(), psk.secret.len()) == 1
            && SSL_SESSION_set_cipher(raw, cipher) == 1
            && SSL_SESSION_set_protocol_version(raw, TLS1_3_VERSION) == 1;
        is_set.then_some(session)
    }
}

/// Gives up the ownership of a session; null for none.
fn into_raw(session: Option<SslSession>) -> *mut SSL_SESSION {
    session.map_or(std::ptr::null_mut(), |session| std::mem::ManuallyDrop::new(session).as_ptr())
}

/// Answers a server's question for the key of an identity.
unsafe extern "C" fn find(
    ssl: *mut SSL,
    name: *const c_uchar,
    bytes: usize,
    out: *mut *mut SSL_SESSION,
) -> c_int {
    // SAFETY: OpenSSL passes the connection whose handshake runs on this thread, and a part of its message.
    let (ssl, name) = unsafe { (SslRef::from_ptr_mut(ssl), std::slice::from_raw_parts(name, bytes)) };
    let Some(keys) = LIBRARY.as_ref().and_then(|library| ssl.ex_data_mut(library.keys)) else { return 0 };
    if keys.offered.len() < IDENTITIES_MAX {
        keys.offered.push(name.to_vec());
    }
    let own = keys.own.clone().filter(|own| own.identity == name);
    // SAFETY: `out` is writable, and OpenSSL takes the session over.
    unsafe { out.write(into_raw(own.and_then(|own| session(ssl, &own)))) };
    1
}

/// Answers a client's question for the key to offer.
unsafe extern "C" fn offer(
    ssl: *mut SSL,
    _hash: *const EVP_MD,
    name: *mut *const c_uchar,
    bytes: *mut usize,
    out: *mut *mut SSL_SESSION,
) -> c_int {
    // SAFETY: OpenSSL passes the connection whose handshake runs on this thread.
    let ssl = unsafe { SslRef::from_ptr(ssl) };
    let own = LIBRARY.as_ref().and_then(|library| ssl.ex_data(library.keys)?.own.as_ref());
    let Some((own, session)) = own.and_then(|own| Some((own, session(ssl, own)?))) else { return 0 };
    // SAFETY: the three are writable. The identity lives as long as the connection, and OpenSSL takes the
    // session over.
    unsafe {
        name.write(own.identity.as_ptr());
        bytes.write(own.identity.len());
        out.write(into_raw(Some(session)));
    }
    1
}
