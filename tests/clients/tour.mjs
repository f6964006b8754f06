// The JavaScript client: objects of every kind, informers and streams.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { PassThrough } from 'node:stream';
import test from 'node:test';

// Unlike import, require searches NODE_PATH.
const k8s = createRequire(import.meta.url)('@kubernetes/client-node');

const namespace = process.env.NAMESPACE;
const config = new k8s.KubeConfig();
config.loadFromDefault();
const core = config.makeApiClient(k8s.CoreV1Api);
const objects = k8s.KubernetesObjectApi.makeApiClient(config);
const firstChunk = async (stream) => String((await once(stream, 'data'))[0]);

for (const object of k8s.loadAllYaml(readFileSync(new URL('objects.yaml', import.meta.url), 'utf8').replaceAll('NAME', namespace))) {
  test(`${object.apiVersion} ${object.kind}`, async () => {
    object.metadata.namespace = namespace;
    const { metadata } = await objects.create(object);
    const header = { apiVersion: object.apiVersion, kind: object.kind, metadata: { name: metadata.name, namespace } };
    const patch = { ...header, metadata: { ...header.metadata, labels: { by: 'patch' } } };
    assert.equal((await objects.patch(patch)).metadata.labels.by, 'patch');
    const replace = async () => objects.replace(await objects.read(header)).catch((error) => (error.code === 409 ? replace() : Promise.reject(error)));
    await replace();
    await objects.delete(header, undefined, undefined, undefined, false);
  });
}

test('a deleted Service is returned', async () => {
  await core.createNamespacedService({ namespace, body: { metadata: { name: 'a' }, spec: { ports: [{ port: 80 }] } } });
  assert.equal((await core.deleteNamespacedService({ namespace, name: 'a' })).spec.ports[0].port, 80);
});

test('an informer lists and watches', async () => {
  const informer = k8s.makeInformer(config, `/api/v1/namespaces/${namespace}/configmaps`, () => core.listNamespacedConfigMap({ namespace }));
  const added = new Promise((resolve) => informer.on('add', (map) => map.metadata.name === 'a' && resolve(map)));
  await informer.start();
  await core.createNamespacedConfigMap({ namespace, body: { metadata: { name: 'a' }, data: { cut: '🐝'.slice(0, 1) } } });
  assert.equal((await added).data.cut, '\ufffd');
  await informer.stop();
});

test('logs are followed', async () => {
  const out = new PassThrough();
  // The client has no handler for the error that aborting raises in the response.
  out.on('pipe', (response) => response.on('error', (error) => assert.equal(error.name, 'AbortError')));
  const request = await new k8s.Log(config).log(namespace, 'talker', 'talker', out, { follow: true, tailLines: 1, previous: false });
  assert.match(await firstChunk(out), /^tick\n/);
  request.abort();
});

test('exec reads its input to the end, and has an exit code', async () => {
  const [input, out] = [new PassThrough(), new PassThrough()];
  const status = Promise.withResolvers();
  await new k8s.Exec(config).exec(namespace, 'talker', 'talker', ['sh', '-c', 'wc -c; exit 3'], out, null, input, false, status.resolve);
  input.end('honey');
  assert.equal(await firstChunk(out), '5\n');
  assert.equal((await status.promise).details.causes[0].message, '3');
});

test('a port is forwarded', async () => {
  const [input, out] = [new PassThrough(), new PassThrough()];
  const socket = await new k8s.PortForward(config).portForward(namespace, 'talker', [8080], out, null, input);
  input.write('GET /hostname HTTP/1.0\r\n\r\n');
  assert.match(await firstChunk(out), /200 OK/);
  socket.close();
});
