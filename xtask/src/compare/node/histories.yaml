# The histories of `./x compare node`. `Step` in history.rs describes the steps. Each pod has a name of its own.
# The registry private.example has the users ann and bob, and public.example needs none.
credentials:
- push: {"private.example/app:1": v1, "public.example/app:1": v1}
- secrets:
    ann: &as-ann {private.example: &ann {username: ann, password: correct horse}}
    bob: &as-bob {private.example: {username: bob, password: correct horse}}
    wrong: &wrong {private.example: {username: ann, password: wrong}}
- pods: {owner: {image: "private.example/app:1", secrets: [wrong, ann]}, public: {image: "public.example/app:1"}}
- expect: {owner: v1, public: v1}
- pods:
    colleague: {image: "private.example/app:1", secrets: [bob, missing]}
    stranger: {image: "private.example/app:1"}
    stranger-wrong: {image: "private.example/app:1", secrets: [wrong]}
    stranger-never: {image: "private.example/app:1", policy: Never}
    no-such-tag: {image: "private.example/app:2", secrets: [wrong, ann]}
    public-never: {image: "public.example/app:1", policy: Never}
- expect: {colleague: v1, public-never: v1, no-such-tag: ErrImagePull}
- expect: {stranger: ErrImagePull, stranger-wrong: ErrImagePull, stranger-never: ErrImageNeverPull}
- events

failed-pull:
- push: {"private.example/both:1": v1}
- import: {"private.example/early:1": v1, "private.example/both:1": v1}
- secrets: {ann: *as-ann}
- pods:
    early-always: {image: "private.example/early:1", policy: Always}
    both-always: {image: "private.example/both:1", policy: Always, secrets: [ann]}
    late: {image: "private.example/late:1"}
- expect: {early-always: ErrImagePull, both-always: v1, late: ErrImagePull}
- delete: early-always
- import: {"private.example/late:1": v1}
- pods: {early: {image: "private.example/early:1", policy: Never}, preloaded-and-pulled: {image: "private.example/both:1"}}
- expect: {early: v1, late: v1, preloaded-and-pulled: v1}

forms:
- push: {"private.example/team/app:1": v1}
- secrets:
    url: {"https://private.example/v2/": {auth: YW5uOmNvcnJlY3QgaG9yc2U=}}
    wrapped: {private.example: {auth: "YW5uOmNv\r\ncnJlY3QgaG9yc2U=\n"}}
    unpadded: {private.example: {auth: YW5uOmNvcnJlY3QgaG9yc2U}}
    capitals: {private.example: {Username: ann, PASSWORD: correct horse}}
    nulls: {private.example: {username: ann, password: correct horse, auth: null}, other.example: null}
    path: {"https://private.example/v2/team": *ann}
    query: {"http://ann@private.example/?a": *ann}
    glob: {"p*v*e.*": *ann}
    port: {"private.example:443": *ann}
    sibling: {private.example/te/: *ann}
    tag: {"private.example/team/app:1": *ann}
- pods:
    form-url: {image: "private.example/team/app:1", policy: Always, secrets: [url]}
    form-wrapped: {image: "private.example/team/app:1", policy: Always, secrets: [wrapped]}
    form-unpadded: {image: "private.example/team/app:1", policy: Always, secrets: [unpadded]}
    form-capitals: {image: "private.example/team/app:1", policy: Always, secrets: [capitals]}
    form-nulls: {image: "private.example/team/app:1", policy: Always, secrets: [nulls]}
    form-path: {image: "private.example/team/app:1", policy: Always, secrets: [path]}
    form-query: {image: "private.example/team/app:1", policy: Always, secrets: [query]}
    form-glob: {image: "private.example/team/app:1", policy: Always, secrets: [glob]}
    form-port: {image: "private.example/team/app:1", policy: Always, secrets: [port]}
    form-sibling: {image: "private.example/team/app:1", policy: Always, secrets: [sibling]}
    form-tag: {image: "private.example/team/app:1", policy: Always, secrets: [tag]}
- expect: {form-url: v1, form-wrapped: v1, form-unpadded: v1, form-capitals: v1, form-nulls: v1, form-path: v1}
- expect: {form-query: v1, form-glob: v1, form-port: ErrImagePull, form-sibling: ErrImagePull, form-tag: ErrImagePull}

moved-tag:
- push: {"public.example/moved:1": v1, "public.example/data:1": data}
- pods: {follows: {image: "public.example/moved:1", policy: Always}, stays: {image: "public.example/moved:1"}}
- expect: {follows: v1, stays: v1}
- push: {"public.example/moved:1": v2}
- crash: stays
- expect: {stays: v1 v1}
- crash: follows
- pods: {pulled-volume: {image: "public.example/moved:1", volume: "public.example/data:1"}}
- expect: {follows: v1 v2, pulled-volume: data}

node-config:
- push: {"private.example/node/app:1": v1}
- node-config: {private.example/node: *ann}
# The kubelet caches the file for five minutes.
- restart-nodes
- secrets: {wrong: *wrong}
- pods: {by-node: {image: "private.example/node/app:1", secrets: [wrong]}}
- expect: {by-node: v1}
- pods: {after-node: {image: "private.example/node/app:1", policy: Never}}
- expect: {after-node: v1}

restart-during-pull:
- push: {"private.example/killed:1": large}
- secrets: {ann: *as-ann}
- bandwidth: 6mbit
- pods: {killed: {image: "private.example/killed:1", secrets: [ann]}}
- downloading
- restart-nodes
- bandwidth: 1gbit
- expect: {killed: large}
- pods: {after-killed: {image: "private.example/killed:1"}}
- expect: {after-killed: ErrImagePull}

rotation:
- push: {"private.example/rotated:1": v1}
- secrets: {rotated: *wrong, copy: *as-ann}
- pods: {corrected: {image: "private.example/rotated:1", secrets: [rotated]}}
- expect: {corrected: ErrImagePull}
- secrets: {rotated: *as-ann}
- expect: {corrected: v1}
- stop-registry
- restart-nodes
- secrets: {bob: *as-bob}
- pods:
    copied: {image: "private.example/rotated:1", secrets: [copy]}
    unverified: {image: "private.example/rotated:1", secrets: [bob]}
- expect: {copied: v1, unverified: ErrImagePull}
- secrets: {rotated: *as-bob}
- pods: {rotated: {image: "private.example/rotated:1", secrets: [rotated]}}
- crash: corrected
- expect: {rotated: v1, corrected: v1 v1}
- start-registry

# Skep's progress timeout is 15 seconds here. The first pull takes longer than that.
stalled-pull:
- push: {"private.example/slow:1": large, "private.example/stalled:1": large, "private.example/silent:1": v1}
- secrets: {ann: *as-ann}
- bandwidth: 6mbit
- pods: {slow: {image: "private.example/slow:1", secrets: [ann]}}
- expect: {slow: large}
- events
- pods: {stalled-layer: {image: "private.example/stalled:1", secrets: [ann]}}
- downloading
- freeze-registry
- bandwidth: 1gbit
- pods: {stalled-manifest: {image: "private.example/silent:1", secrets: [ann]}}
- expect: {stalled-layer: ErrImagePull, stalled-manifest: ErrImagePull}
- start-registry
- expect: {stalled-layer: large, stalled-manifest: v1}

without-server:
- push: {"private.example/outage:1": v1}
- secrets: {ann: *as-ann}
- pods:
    outage: {image: "private.example/outage:1", secrets: [ann]}
    outage-always: {image: "private.example/outage:1", secrets: [ann], policy: Always}
- expect: {outage: v1, outage-always: v1}
- kill-server
- crash: outage-always
- expect: {outage-always: v1 v1}
- stop-registry
- crash: outage
- expect: {outage: v1 v1}
- start-registry
- start-server
