# Ruby's kubeclient, which Fluentd's Kubernetes plugin uses. It watches below /watch.

require 'base64'
require 'kubeclient'

NAMESPACE = ENV.fetch('NAMESPACE')

def client(path)
  context = Kubeclient::Config.read(ENV.fetch('KUBECONFIG')).context
  Kubeclient::Client.new(context.api_endpoint + path, 'v1', ssl_options: context.ssl_options, auth_options: context.auth_options)
end

def check(what, found, wanted)
  abort "#{what}: #{found.inspect}, not #{wanted.inspect}" unless found == wanted
end

def resource(name, **fields)
  Kubeclient::Resource.new(metadata: { name: name, namespace: NAMESPACE }, **fields)
end

def first(watcher, count)
  watcher.enum_for(:each).first(count)
end

core = client('')
check 'discovery', core.api_valid?, true
check 'all lists', core.all_entities(namespace: NAMESPACE)['pod'].map { _1.metadata.name }, ['talker']

# Base64.encode64 breaks lines.
secret = core.create_secret(resource('a', data: { key: Base64.encode64('honey' * 30) }))
check 'bytes', secret.data[:key], Base64.strict_encode64('honey' * 30)
since = secret.metadata.resourceVersion
secret.metadata.labels = { by: 'update' }
core.update_secret(secret)
core.patch_secret('a', { metadata: { labels: { by: 'strategic' } } }, NAMESPACE)
core.merge_patch_secret('a', { metadata: { labels: { by: 'merge' } } }, NAMESPACE)
core.json_patch_secret('a', [{ op: 'replace', path: '/metadata/labels/by', value: 'json' }], NAMESPACE)
core.delete_secret('a', NAMESPACE, delete_options: Kubeclient::Resource.new(gracePeriodSeconds: 0))
events = first(core.watch_secrets(namespace: NAMESPACE, resource_version: since), 5)
check 'events', events.map { _1.object.metadata.labels.by }, %w[update strategic merge json json]
check 'last event', events.last.type, 'DELETED'
check 'watch by name', first(core.watch_pods(namespace: NAMESPACE, name: 'talker'), 1)[0].type, 'ADDED'
check 'watch of a namespace', first(core.watch_namespaces(name: NAMESPACE), 1)[0].object.metadata.name, NAMESPACE

# The client applies with to_json, which turns a Resource into a string.
map = ->(by) { resource('a', apiVersion: 'v1', kind: 'ConfigMap', data: { by: by }).to_h }
core.apply_config_map(map['one'], field_manager: 'one')
begin
  core.apply_config_map(map['two'], field_manager: 'two', force: false)
  abort 'no conflict'
rescue Kubeclient::HttpError => e
  check 'conflict', e.error_code, 409
end
page = core.get_config_maps(namespace: NAMESPACE, limit: 1)
check 'pages', [page.size, page.last?, core.get_config_maps(namespace: NAMESPACE, continue: page.continue).last?], [1, false, true]

core.create_service(resource('a', spec: { ports: [{ port: 80 }] }))
check 'deleted object', core.delete_service('a', NAMESPACE).kind, 'Service'
check 'a group', client('/apis/apps').get_deployments(namespace: NAMESPACE).size, 0
check 'log', core.get_pod_log('talker', NAMESPACE, tail_lines: 1).body, "tick\n"
check 'followed log', first(core.watch_pod_log('talker', NAMESPACE), 1), ['tick']
