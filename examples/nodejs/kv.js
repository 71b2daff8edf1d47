// Fetches or stores the KV of a prompt with a stock gRPC client. The nodes compute the keys.
//
//   node kv.js get|put HOST:PORT NAMESPACE TOKENS.json KV.bin [CACHE_SALT]
//
// KV.bin holds the prompt's full blocks one after the other. The namespace must exist, with one
// part per block and no codec. See docs/guides/grpc.md.
//
// A secured cluster needs the files that these variables name: KVORUM_TOKEN_FILE, KVORUM_TLS_CA,
// KVORUM_TLS_CERT and KVORUM_TLS_KEY.
"use strict";

const fs = require("node:fs");
const net = require("node:net");
const path = require("node:path");
const { Readable } = require("node:stream");
const tls = require("node:tls");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const PAYLOAD_BYTES_MAX = 1 << 20;
const PRESENT = "MISS_REASON_UNSPECIFIED";
const context = { protocolVersion: 1 };
const api = grpc.loadPackageDefinition(
  loader.loadSync(
    ["cache", "cluster", "namespace"].map((name) => `kvorum/v1/${name}.proto`),
    { includeDirs: [path.join(__dirname, "../../proto")], defaults: true, enums: String },
  ),
).kvorum.v1;

const fileOf = (variable) => (process.env[variable] ? fs.readFileSync(process.env[variable]) : null);
const [ca, key, cert] = ["CA", "KEY", "CERT"].map((name) => fileOf(`KVORUM_TLS_${name}`));
const metadata = new grpc.Metadata();
const token = fileOf("KVORUM_TOKEN_FILE");
if (token) metadata.set("authorization", `Bearer ${token.toString().trim()}`);

function connect(Service, address) {
  const settings = { "grpc.enable_http_proxy": 0 };
  if (!ca) return new Service(address, grpc.credentials.createInsecure(), settings);
  const host = new URL(`grpc://${address}`).hostname.replace(/[[\]]/g, "");
  // Node.js refuses an IP address as the TLS server name. So send another, but verify the address.
  if (net.isIP(host)) settings["grpc.ssl_target_name_override"] = "kvorum";
  const checkServerIdentity = (_, peer) => tls.checkServerIdentity(host, peer);
  const credentials = grpc.credentials.createSsl(ca, key, cert, { checkServerIdentity });
  return new Service(address, credentials, settings);
}

const options = () => ({ deadline: Date.now() + 30_000 });
const call = (stub, method, request) =>
  new Promise((resolve, reject) => {
    stub[method]({ context, ...request }, metadata, options(), (error, response) =>
      error ? reject(error) : resolve(response),
    );
  });

const CRC_TABLE = Uint32Array.from({ length: 256 }, (_, crc) => {
  for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0x82f63b78 : 0);
  return crc;
});
const crc32c = (bytes) =>
  ~bytes.reduce((crc, byte) => CRC_TABLE[(crc ^ byte) & 255] ^ (crc >>> 8), ~0) >>> 0;

function checksums(bytes, frameSizes) {
  let offset = 0;
  return frameSizes.map((size) => crc32c(bytes.subarray(offset, (offset += size))));
}

// Returns the responses of all reachable nodes. Each node reports only the blocks that it serves.
async function lookup(members, request) {
  const results = await Promise.allSettled(
    members.map(async ({ address, shard }) => {
      const stub = connect(api.CacheService, address);
      const response = await call(stub, "Lookup", { ...request, describe: true, leaseMs: 10_000 });
      if (request.extras && !response.extrasApplied) throw new Error(`${address} ignored extras`);
      if (!response.rootKey.length) throw new Error(`${address} is too old to return keys`);
      return { ...response, stub, shard };
    }),
  );
  const nodes = results.flatMap((result) => result.value ?? []);
  if (!nodes.length) throw results[0].reason;
  return nodes;
}

// Returns a block's verified bytes, or null if it is missing.
async function getBlock(nodes, namespace, index) {
  // A block can move between the replicas of its shard after the lookup, so try them all.
  const present = ({ blocks }) => blocks[index].miss === PRESENT;
  const replicas = nodes.filter(({ blocks, shard }) => blocks[index].shard === shard);
  for (const node of replicas.sort((a, b) => present(b) - present(a))) {
    const bytes = await getFrom(node, namespace, index);
    if (bytes) return bytes;
  }
  return null;
}

async function getFrom(node, namespace, index) {
  const { block, group } = node.blocks[index];
  const request = { context, namespace, lease: node.lease, items: [{ block, group }] };
  const payloads = [];
  let header;
  for await (const { chunks, payload } of node.stub.Get(request, metadata, options())) {
    header ??= chunks[0].header;
    if (header.miss !== PRESENT || chunks.some(({ aborted }) => aborted !== PRESENT)) return null;
    payloads.push(payload);
  }
  if (header.codec) throw new Error(`block ${index} is encoded with codec ${header.codec}`);
  const bytes = Buffer.concat(payloads);
  if (checksums(bytes, header.frameSizes).some((crc, i) => crc !== header.frameCrc32c[i])) {
    throw new Error(`checksum mismatch in block ${index}`);
  }
  return bytes;
}

async function putBlock(nodes, namespace, index, bytes, frames) {
  const node = nodes.find(({ blocks, shard }) => blocks[index].shard === shard);
  if (!node) throw new Error(`no reachable node owns block ${index}`);
  const frameSizes = Array(frames).fill(bytes.length / frames);
  const item = {
    block: node.blocks[index].block,
    parent: index ? node.blocks[index - 1].block.key : node.rootKey,
    index,
    parts: 1,
    frameSizes,
    frameCrc32c: checksums(bytes, frameSizes),
  };
  const messages = [{ open: { context, namespace, items: [item], writer: "nodejs" } }];
  for (let offset = 0; offset < bytes.length; offset += PAYLOAD_BYTES_MAX) {
    const payload = bytes.subarray(offset, offset + PAYLOAD_BYTES_MAX);
    messages.push({ chunks: [{ item: 0, offset, length: payload.length }], payload });
  }
  const { results } = await new Promise((resolve, reject) => {
    const done = (error, response) => (error ? reject(error) : resolve(response));
    Readable.from(messages).pipe(node.stub.Put(metadata, options(), done));
  });
  if (results[0].error) throw new Error(`block ${index} refused: ${results[0].error.message}`);
}

async function main(command, endpoint, name, tokenFile, kvFile, salt) {
  if (!["get", "put"].includes(command) || !kvFile) {
    throw new Error("usage: kv.js get|put HOST:PORT NAMESPACE TOKENS.json KV.bin [CACHE_SALT]");
  }
  const { members } = await call(connect(api.ClusterService, endpoint), "GetTopology", {});
  const found = await call(connect(api.NamespaceService, endpoint), "GetNamespace", { name });
  const { fingerprint, fingerprintDigest } = found.namespace;
  if (fingerprint.tpSize * fingerprint.ppSize * fingerprint.cpSize > 1) {
    throw new Error("this example supports only blocks of one part");
  }
  const namespace = { name, fingerprintDigest };
  const nodes = await lookup(members, {
    namespace,
    tokenIds: JSON.parse(fs.readFileSync(tokenFile, "utf8")),
    extras: salt === undefined ? undefined : { cacheSalt: Buffer.from(salt) },
  });

  const count = nodes[0].blocks.length;
  const file = fs.openSync(kvFile, command === "get" ? "w" : "r");
  let index = 0;
  for (; index < count; index++) {
    if (command === "get") {
      const bytes = await getBlock(nodes, namespace, index);
      if (!bytes) break;
      fs.appendFileSync(file, bytes);
    } else {
      const frames = fingerprint.layout === "opaque" ? 1 : fingerprint.layers;
      const { size } = fs.fstatSync(file);
      if (size % (count * frames)) throw new Error(`${size} bytes are not ${count} equal blocks`);
      const bytes = Buffer.alloc(size / count);
      fs.readSync(file, bytes);
      await putBlock(nodes, namespace, index, bytes, frames);
    }
  }
  console.log(`${command}: ${index} of ${count} blocks`);
}

main(...process.argv.slice(2)).catch((error) => {
  console.error(error.message);
  process.exitCode = 1;
});
