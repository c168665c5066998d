//! The fuzz target for the JSON gateway. An input is the body of a request.

use bytes::Bytes;
use distribkv_edge::etcd_request_of;
use distribkv_edge::gateway::Route;

const PATHS: [&str; 4] = ["/v3/kv/txn", "/v3/kv/range", "/v3/watch", "/v3/auth/role/grant"];
const ERROR_BYTES_MAX: usize = 200;

/// Converts the input for each method. An accepted body must become whole gRPC messages.
pub fn run(data: &[u8]) {
    for path in PATHS {
        let mut frames = Route::of(path).expect("a route").requests_of(data).unwrap_or_else(|error| {
            assert!(error.len() <= ERROR_BYTES_MAX, "{error}");
            Bytes::new()
        });
        while let Some(prefix) = frames.first_chunk::<5>() {
            let [is_compressed, length @ ..] = *prefix;
            assert_eq!(is_compressed, 0);
            let message: Bytes = frames.split_to(5 + u32::from_be_bytes(length) as usize).split_off(5);
            // The service may still refuse it.
            drop(etcd_request_of("Txn", message));
        }
        assert!(frames.is_empty());
    }
}
