use std::fs;

use super::*;

const PRESSURE: &str = "some avg10=1.50 avg60=0.25 avg300=0.00 total=700\n\
                        full avg10=0.50 avg60=0.00 avg300=0.00 total=300\n";

/// Reads a cgroup with these files. A hierarchy with controllers is of version 1.
fn read(controllers: &[&str], files: &[(&str, &str)]) -> CgroupStats {
    let mount = tempfile::tempdir().unwrap();
    let dir = mount.path().join("pod");
    fs::create_dir(&dir).unwrap();
    for (name, text) in files {
        fs::write(dir.join(name), text).unwrap();
    }
    let hierarchy = Hierarchy {
        mount: mount.path().to_owned(),
        controllers: controllers.iter().map(|it| (*it).to_owned()).collect(),
        unified: controllers.is_empty(),
    };
    Controllers::new(&[hierarchy]).read(&mut Files::new(), "/pod", Detail::All)
}

fn expected() -> CgroupStats {
    CgroupStats {
        cpu: Some(Cpu {
            total_ns: 50_000_000,
            user_ns: 30_000_000,
            system_ns: 20_000_000,
        }),
        cpu_limits: Some(CpuLimits {
            shares: 1024,
            period_us: 100_000,
            quota_us: Some(25_000),
        }),
        throttling: Some(Throttling {
            periods: 10,
            throttled_periods: 4,
            throttled_ns: 1_500_000_000,
            burst_periods: 1,
            burst_ns: 2000,
        }),
        memory: Some(Memory {
            usage: 900,
            usage_max: 950,
            rss: 500,
            cache: 300,
            mapped_file: 50,
            active_file: 100,
            inactive_file: 200,
            kernel: 70,
            swap: 40,
            limit: Some(1000),
            swap_limit: Some(2000),
            reservation: None,
            page_faults: 12,
            major_page_faults: 3,
            limit_hits: 6,
            oom_kills: 2,
            reclaim: None,
        }),
        threads: 5,
        threads_max: None,
        pids: vec![7, 8],
        io: vec![Io {
            device: "8:0".to_owned(),
            reads: 1,
            writes: 2,
            bytes: vec![("Read", 512), ("Write", 2048)],
        }],
        ..CgroupStats::default()
    }
}

#[test]
fn version_1_is_read() {
    let cpu = "nr_periods 10\nnr_throttled 4\nthrottled_time 1500000000\nnr_bursts 1\n\
               burst_time 2000\n";
    let memory = "cache 1\nrss 1\nswap 1\npgfault 12\npgmajfault 3\ntotal_cache 300\n\
                  total_rss 500\ntotal_rss_huge 1\ntotal_mapped_file 50\ntotal_swap 40\n\
                  total_pgfault 99\ntotal_inactive_file 200\ntotal_active_file 100\n";
    let operations = "8:0 Read 1\n8:0 Write 2\n8:0 Total 3\nTotal 3\n";
    let bytes = "8:0 Read 512\n8:0 Write 2048\nTotal 2560\n";
    let files = [
        ("cpuacct.usage", "50000000\n"),
        ("cpuacct.stat", "user 3\nsystem 2\n"),
        ("cpu.shares", "1024\n"),
        ("cpu.cfs_period_us", "100000\n"),
        ("cpu.cfs_quota_us", "25000\n"),
        ("cpu.stat", cpu),
        ("memory.stat", memory),
        ("memory.usage_in_bytes", "900\n"),
        ("memory.max_usage_in_bytes", "950\n"),
        ("memory.kmem.usage_in_bytes", "70\n"),
        ("memory.limit_in_bytes", "1000\n"),
        ("memory.memsw.limit_in_bytes", "2000\n"),
        ("memory.soft_limit_in_bytes", "9223372036854771712\n"),
        ("memory.failcnt", "6\n"),
        ("memory.oom_control", "oom_kill_disable 0\noom_kill 2\n"),
        ("pids.current", "5\n"),
        ("pids.max", "max\n"),
        ("cgroup.procs", "7\n8\n"),
        ("blkio.throttle.io_serviced_recursive", operations),
        ("blkio.throttle.io_service_bytes_recursive", bytes),
    ];
    let controllers = ["cpu", "cpuacct", "memory", "pids", "blkio"];
    assert_eq!(read(&controllers, &files), expected());
}

#[test]
fn version_2_is_read() {
    let cpu = "usage_usec 50000\nuser_usec 30000\nsystem_usec 20000\nnr_periods 10\n\
               nr_throttled 4\nthrottled_usec 1500000\nnr_bursts 1\nburst_usec 2\n";
    let memory = "anon 500\nfile 300\nkernel 70\nkernel_stack 1\nfile_mapped 50\nfile_dirty 9\n\
                  inactive_file 200\nactive_file 100\npgscan 8\npgfault 12\npgmajfault 3\n";
    let io = "7:0 \n7:1 8:0 rbytes=512 wbytes=2048 rios=1 wios=2 dbytes=0 dios=0\n";
    let files = [
        ("cpu.stat", cpu),
        ("cpu.weight", "40\n"),
        ("cpu.max", "25000 100000\n"),
        ("cpu.pressure", PRESSURE),
        ("memory.stat", memory),
        ("memory.current", "900\n"),
        ("memory.peak", "950\n"),
        ("memory.max", "1000\n"),
        ("memory.swap.current", "40\n"),
        ("memory.swap.max", "2000\n"),
        ("memory.events", "low 0\nhigh 4\nmax 6\noom 1\noom_kill 2\n"),
        ("pids.current", "5\n"),
        ("pids.max", "max\n"),
        ("cgroup.procs", "7\n8\n"),
        ("io.stat", io),
    ];
    let mut expected = expected();
    expected.memory.as_mut().unwrap().reclaim = Some(Reclaim {
        dirty_bytes: 9,
        scanned_pages: 8,
        high_events: 4,
        ..Reclaim::default()
    });
    let stalls = |avg10, avg60, total_us| Stalls {
        total_us,
        avg10,
        avg60,
        avg300: 0.0,
    };
    expected.cpu_pressure = Some(Pressure {
        some: stalls(1.5, 0.25, 700),
        full: stalls(0.5, 0.0, 300),
    });
    assert_eq!(read(&[], &files), expected);
}

#[test]
fn the_root_of_version_2_uses_its_anonymous_and_file_pages() {
    let files = [
        ("cpu.stat", "usage_usec 1\n"),
        ("memory.stat", "anon 500\nfile 300\ninactive_file 200\n"),
    ];
    let memory = read(&[], &files).memory.unwrap();
    assert_eq!((memory.usage, memory.working_set()), (800, 600));
}

#[test]
fn a_removed_cgroup_has_no_stats() {
    assert_eq!(read(&[], &[]), CgroupStats::default());
}
