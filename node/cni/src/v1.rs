//! The protocol between plugin and daemon, generated from `proto/`.

#![allow(missing_docs, unreachable_pub, clippy::all)]

tonic::include_proto!("skep.cni.v1");
