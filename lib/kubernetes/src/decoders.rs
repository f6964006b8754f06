//! The decoders of the kinds that `skep-codec` lists as hot. They are compiled here because this
//! crate is optimized for speed, and the API server and the scheduler both depend on it.

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Binding, ConfigMap, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use skep_codec::from_str;

/// Names the instances, which makes rustc emit and export them. Nothing needs to call this.
#[doc(hidden)]
#[inline(never)]
pub fn instantiate() {
    std::hint::black_box((
        from_str::<Binding> as fn(&'static str) -> _,
        from_str::<ConfigMap> as fn(&'static str) -> _,
        from_str::<EndpointSlice> as fn(&'static str) -> _,
        from_str::<Lease> as fn(&'static str) -> _,
        from_str::<Node> as fn(&'static str) -> _,
        from_str::<Pod> as fn(&'static str) -> _,
        from_str::<Service> as fn(&'static str) -> _,
    ));
}
