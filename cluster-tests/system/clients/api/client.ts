// Uses a TypeScript client that openapi-typescript and openapi-fetch generate from docs/openapi.json, against a node with a worker.
// The compiler checks the names and types.
//
// usage: node client.js URL KEY
import assert from 'node:assert/strict';
import createClient from 'openapi-fetch';
import type { components, paths } from './openapi.js';

const [baseUrl, key] = process.argv.slice(2);
const client = createClient<paths>({ baseUrl, headers: { Authorization: `Bearer ${key}` } });
type Job = components['schemas']['Job'];

const submit = async (body: components['schemas']['NewJob']): Promise<Job> => {
  const { data, error } = await client.POST('/api/v1/jobs', { body });
  assert(data, error?.message);
  return data;
};

const { id } = await submit({ command: 'echo one; exit 3', name: 'typescript', spec: { timeout: '1h30m' } });
const path = { id };

// Follows the log, event after event.
const stream = await client.GET('/api/v1/jobs/{id}/logs/stream', { params: { path }, parseAs: 'stream' });
let events = '';
for await (const part of stream.data!.pipeThrough(new TextDecoderStream())) events += part;
assert(events.includes('id: 1.end'), events);

const { data: job } = await client.GET('/api/v1/jobs/{id}', { params: { path } });
assert(job?.execution && job.completed_at, JSON.stringify(job));
assert.equal(job.reason?.exit_code, 3);
assert(Date.parse(job.completed_at) >= Date.parse(job.created_at!));

const execution = { id: job.execution.id };
const download = await client.POST('/api/v1/executions/{id}/logs/download', { params: { path: execution }, parseAs: 'blob' });
assert.equal(await (download.data as unknown as Blob).text(), 'one\n');
const lines = await client.GET('/api/v1/executions/{id}/logs/lines', { params: { path: execution } });
assert.equal(lines.data?.items[0]?.line, 'one');

const { data: page } = await client.GET('/api/v1/jobs', { params: { query: { limit: 1, name: 'typescript' } } });
assert.deepEqual(page?.items.map((job) => job.id), [id]);

const waiting = await submit({ command: 'true', hold: true });
const cancelled = await client.POST('/api/v1/jobs/{id}/cancel', { params: { path: { id: waiting.id } }, body: {} });
assert.equal(cancelled.data?.status, 'CANCELLED');

const { error, response } = await client.POST('/api/v1/jobs', { body: { priority: 1 } });
assert.equal(response.status, 400);
assert.equal(error?.details?.field, 'command');
console.log('TypeScript: the client works');
