//! The programs, by where they are attached.

mod activity;
mod capture;
mod cgroup;
mod chained;
mod host;
mod kfree_skb;
mod l3;
mod maintenance;
mod observer;
mod pod;
mod sock_addr;
mod sock_ops;
mod tc;
mod wait;
mod wireguard;
mod xdp;
