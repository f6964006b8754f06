// The fabric8 client: objects of every kind, server-side apply, informers and streams.

import io.fabric8.kubernetes.api.model.*;
import io.fabric8.kubernetes.api.model.apps.*;
import io.fabric8.kubernetes.client.*;
import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.net.URL;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.TimeUnit;

public class Tour {
    static final String NAMESPACE = System.getenv("NAMESPACE");

    static void check(String what, Object found, Object wanted) {
        if (!wanted.equals(found)) throw new AssertionError(what + ": " + found + ", not " + wanted);
    }

    public static void main(String[] args) throws Exception {
        var config = new io.fabric8.kubernetes.client.ConfigBuilder().withNamespace(NAMESPACE).build();
        try (var client = new KubernetesClientBuilder().withConfig(config).build()) {
            check("version", client.getKubernetesVersion().getMajor(), "1");
            kinds(client);
            apply(client);
            rollout(client);
            streams(client);
        }
    }

    static void kinds(KubernetesClient client) throws Exception {
        var text = Files.readString(Path.of("objects.yaml")).replace("NAME", NAMESPACE);
        for (HasMetadata object : client.load(new ByteArrayInputStream(text.getBytes())).items()) {
            var resource = client.resource(object);
            resource.create();
            var edited = resource.unlock().edit(read -> {
                read.getMetadata().getLabels().put("by", "edit");
                return read;
            });
            check(object.getKind(), edited.getMetadata().getLabels().get("by"), "edit");
            while (!update(client, resource.get())) {}
            check("deleted " + object.getKind(), resource.delete().get(0).getName(), object.getMetadata().getName());
        }
    }

    /** Writes back what was read. Returns false if a controller wrote in between. */
    static boolean update(KubernetesClient client, HasMetadata read) {
        try {
            client.resource(read).update();
            return true;
        } catch (KubernetesClientException error) {
            if (error.getCode() != 409) throw error;
            return false;
        }
    }

    static void apply(KubernetesClient client) throws Exception {
        var map = new ConfigMapBuilder().withNewMetadata().withName("a").endMetadata();
        try (var informer = client.configMaps().inform()) {
            client.resource(map.withData(Map.of("by", "one")).build()).fieldManager("one").serverSideApply();
            var second = client.resource(map.withData(Map.of("by", "two")).build());
            try {
                second.fieldManager("two").serverSideApply();
                throw new AssertionError("no conflict");
            } catch (KubernetesClientException error) {
                check("conflict", error.getCode(), 409);
            }
            second.fieldManager("two").forceConflicts().serverSideApply();
            second.waitUntilCondition(read -> read.getData().get("by").equals("two"), 60, TimeUnit.SECONDS);
            check("informer", informer.isWatching(), true);
        }
    }

    static void rollout(KubernetesClient client) {
        var deployment = new DeploymentBuilder().withNewMetadata().withName("web").endMetadata()
            .withNewSpec().withReplicas(0).withNewSelector().addToMatchLabels("app", "web").endSelector()
            .withNewTemplate().withNewMetadata().addToLabels("app", "web").endMetadata()
            .withNewSpec().withTerminationGracePeriodSeconds(0L)
            .addNewContainer().withName("c").withImage("busybox:1").withCommand("sleep", "1000").endContainer()
            .endSpec().endTemplate().endSpec().build();
        var web = client.apps().deployments().resource(deployment);
        web.create();
        web.scale(1);
        web.rolling().restart();
        web.waitUntilReady(120, TimeUnit.SECONDS);
        web.withPropagationPolicy(DeletionPropagation.FOREGROUND).withTimeout(120, TimeUnit.SECONDS).delete();
    }

    static void streams(KubernetesClient client) throws Exception {
        var pod = client.pods().withName("talker");
        check("log", pod.tailingLines(1).getLog(), "tick\n");
        check("upload", pod.file("/copied").upload(new ByteArrayInputStream("honey".getBytes())), true);
        var out = new ByteArrayOutputStream();
        try (var exec = pod.writingOutput(out).exec("sh", "-c", "cat /copied; exit 3")) {
            check("exit code", exec.exitCode().get(60, TimeUnit.SECONDS), 3);
        }
        check("output", out.toString(), "honey");
        try (var forward = pod.portForward(8080)) {
            var url = new URL("http://127.0.0.1:" + forward.getLocalPort() + "/hostname");
            check("forwarded", new String(url.openStream().readAllBytes()).trim(), "talker");
        }
        check("eviction", pod.evict(), true);
    }
}
