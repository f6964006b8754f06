//! New connections pause while the connection table is replaced, but not for good (ADR 407).

use libc::{c_long, sock_filter};
use skep_abi::{ABI_VERSION, CONFIG, Config, Metric};
use skep_netmodel::PolicyState;
use skep_netns::{
    Cluster, Member, OUTSIDE, Setup, assert_dropped, call, datagrams, there_and_back, write_element,
};

/// The system call that renames the directory of the former maps.
#[cfg(target_arch = "x86_64")]
const RENAME: c_long = libc::SYS_rename;
#[cfg(not(target_arch = "x86_64"))]
const RENAME: c_long = libc::SYS_renameat;

fn cluster() -> Cluster {
    Cluster::new(&Setup {
        nodes: 1,
        ..Setup::default()
    })
}

fn change_config(node: &Member, change: impl FnOnce(&mut Config)) {
    let mut config = node.datapath().inspect().config().unwrap();
    change(&mut config);
    write_element(node.pin_dir(), &CONFIG, &0_u32, &config).unwrap();
}

fn start_resize(node: &mut Member) {
    node.revive_with(|options| options.sizes.connections = 4_096)
        .unwrap();
}

/// Makes the kernel kill the process when this thread makes a system call.
fn die_at(call: c_long) {
    let instruction = |code: u32, skipped_if_false, k| sock_filter {
        code: code as u16,
        jt: 0,
        jf: skipped_if_false,
        k,
    };
    let mut filter = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, call as u32),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_KILL_PROCESS),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    let mode = c_long::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the kernel copies the program, which is valid. The process leaves no core dump.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_DUMPABLE, 0_u64), 0);
        assert_eq!(
            libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program),
            0
        );
    }
}

/// Resizes the table in another process, which is killed at a system call of the switch.
fn resize_until(node: &mut Member, call: c_long) {
    let resize = || {
        start_resize(node);
        node.adopt(&node.pods[0]).unwrap();
        let datapath = node.datapath();
        datapath.sync_remotes(&[]).unwrap();
        datapath.sync_policy(&PolicyState::default()).unwrap();
        let switch = || {
            die_at(call);
            datapath.sync_services([]).unwrap();
        };
        node.netns.enter(switch).unwrap();
    };

    // SAFETY: the other threads only wait for clients, and hold no lock that the child needs.
    let child = unsafe { libc::fork() };
    if child == 0 {
        let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(resize));
        // SAFETY: the child must not run the destructors of the cluster.
        unsafe { libc::_exit(1) };
    }
    let mut status = 0;
    // SAFETY: the status is a valid buffer.
    assert_eq!(unsafe { libc::waitpid(child, &raw mut status, 0) }, child);
    assert_eq!(libc::WTERMSIG(status), libc::SIGSYS);
}

#[test]
fn a_daemon_that_is_killed_while_it_resizes_the_table_leaves_no_pause() {
    // Before the new maps count, and after that but before any program uses them.
    for (last_call, has_former) in [(RENAME, true), (libc::SYS_unlinkat, false)] {
        let mut cluster = cluster();
        let (_, _, mut open) = call(&cluster.pod(0, 0).netns, OUTSIDE).unwrap();
        let node = &mut cluster.nodes[0];
        node.kill();
        resize_until(node, last_call);
        assert_eq!(node.pin_dir().join("former").exists(), has_former);

        there_and_back(&mut open, 1_000);
        call(&node.pods[0].netns, OUTSIDE).unwrap();

        // The next daemon has not reached the API yet.
        start_resize(node);
        there_and_back(&mut open, 1_000);
        call(&node.pods[0].netns, OUTSIDE).unwrap();
    }
}

#[test]
fn no_new_connection_is_translated_during_a_pause() {
    let cluster = cluster();
    let node = &cluster.nodes[0];
    let pod = &cluster.pod(0, 0).netns;
    let (_, _, mut open) = call(pod, OUTSIDE).unwrap();
    change_config(node, |config| config.paused_until = u64::MAX);
    assert_dropped(node, Metric::DropNatPorts, &datagrams(pod, 0, OUTSIDE));
    there_and_back(&mut open, 1_000);
}

#[test]
fn a_starting_daemon_gives_older_programs_their_ports_back() {
    let mut cluster = cluster();
    let node = &mut cluster.nodes[0];
    change_config(node, |config| {
        config.abi = ABI_VERSION - 1;
        config.nat_port_max = 0;
    });
    let socket = datagrams(&node.pods[0].netns, 0, OUTSIDE);
    assert_dropped(node, Metric::DropNatPorts, &socket);

    node.kill();
    node.revive().unwrap();
    assert!(node.pin_dir().join("former").exists());
    call(&node.pods[0].netns, OUTSIDE).unwrap();
}
