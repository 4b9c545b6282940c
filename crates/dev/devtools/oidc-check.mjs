// Tests OpenID Connect against a real issuer, the npm package `oidc-provider`.
//
//   node crates/dev/devtools/oidc-check.mjs target/debug/arustio-server target/debug/arustio
//
// It needs Node.js 20 and a package registry, so `cargo xtask test` does not run it. The package is
// installed in a temporary directory.

import assert from 'node:assert/strict';
import { execFile, execFileSync, spawn } from 'node:child_process';
import { generateKeyPairSync } from 'node:crypto';
import { once } from 'node:events';
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { pathToFileURL } from 'node:url';

const PACKAGE = 'oidc-provider@9.16.1';
const [serverProgram, cliProgram] = process.argv.slice(2);
assert(cliProgram, 'pass the paths of arustio-server and arustio');
const dir = mkdtempSync(join(tmpdir(), 'arustio-oidc-'));
const http = createServer();
let server;

/** Starts an issuer that signs access tokens for the client `trainer`, and returns its URL. */
async function startIssuer() {
  execFileSync('npm', ['install', '--silent', '--ignore-scripts', '--prefix', dir, PACKAGE]);
  const entry = createRequire(join(dir, 'index.js')).resolve('oidc-provider');
  const { default: Provider } = await import(pathToFileURL(entry));
  await once(http.listen(0, '127.0.0.1'), 'listening');
  const url = `http://127.0.0.1:${http.address().port}`;
  const keys = [
    generateKeyPairSync('rsa', { modulusLength: 2048 }),
    generateKeyPairSync('ec', { namedCurve: 'P-256' }),
    generateKeyPairSync('ed25519'),
  ];
  const provider = new Provider(url, {
    clients: [{
      client_id: 'trainer',
      client_secret: 'secret',
      grant_types: ['client_credentials'],
      redirect_uris: [],
      response_types: [],
    }],
    jwks: { keys: keys.map((key) => key.privateKey.export({ format: 'jwk' })) },
    ttl: { ClientCredentials: 600 },
    extraTokenClaims: () => ({ groups: ['ml'] }),
    features: {
      clientCredentials: { enabled: true },
      devInteractions: { enabled: false },
      resourceIndicators: {
        enabled: true,
        getResourceServerInfo: (_, resource) => {
          const [, audience, alg] = resource.split(':');
          return { scope: '', audience, accessTokenFormat: 'jwt', jwt: { sign: { alg } } };
        },
      },
    },
  });
  http.on('request', provider.callback());
  return url;
}

async function requestToken(issuer, audience, algorithm) {
  const response = await fetch(`${issuer}/token`, {
    method: 'POST',
    headers: { authorization: `Basic ${btoa('trainer:secret')}` },
    body: new URLSearchParams({
      grant_type: 'client_credentials',
      resource: `urn:${audience}:${algorithm}`,
    }),
  });
  const body = await response.json();
  assert(body.access_token, JSON.stringify(body));
  return body.access_token;
}

/** Starts a server that trusts `issuer`, and returns its address. */
async function startServer(issuer) {
  const config = join(dir, 'server.toml');
  writeFileSync(config, `[[oidc.issuers]]\nissuer = "${issuer}"\n`);
  const args = ['--config', config, '--data-dir', join(dir, 'data'), '--listen', '127.0.0.1:0'];
  server = spawn(serverProgram, args, { stdio: ['ignore', 'pipe', 'inherit'] });
  for await (const line of createInterface(server.stdout)) {
    const address = line.match(/^ready: grpc ([\d.:]+)/)?.[1];
    if (address) return address;
  }
  throw new Error('the server exited');
}

async function check() {
  const issuer = await startIssuer();
  const env = { ...process.env, XDG_CONFIG_HOME: dir, ARUSTIO_SERVER: await startServer(issuer) };
  const run = (token, ...args) => new Promise((resolve) => {
    const options = { env: { ...env, ARUSTIO_TOKEN: token } };
    execFile(cliProgram, args, options, (error, stdout, stderr) => {
      resolve({ code: error?.code ?? 0, stdout, stderr });
    });
  });
  const succeed = async (token, ...args) => {
    const { code, stdout, stderr } = await run(token, ...args);
    assert.equal(code, 0, stderr);
    return stdout;
  };
  mkdirSync(join(dir, 'store'));
  await succeed('', 'fs', 'mount', '/data', `file://${join(dir, 'store')}`);
  env.ARUSTIO_CA = JSON.parse(await succeed('', 'whoami', '--json')).ca;

  for (const algorithm of ['RS256', 'PS256', 'ES256', 'EdDSA']) {
    const token = await requestToken(issuer, 'arustio', algorithm);
    const identity = JSON.parse(await succeed(token, 'whoami', '--json'));
    assert.deepEqual([identity.user, identity.groups], ['oidc:trainer', ['oidc:ml']]);
    console.log(`ok: a token signed with ${algorithm} is accepted`);
  }

  const rejected = await run(await requestToken(issuer, 'other', 'RS256'), 'whoami');
  assert.equal(rejected.code, 5);
  assert.match(rejected.stderr, /wrong audience/);
  console.log('ok: a token for another audience is rejected');

  const token = await requestToken(issuer, 'arustio', 'RS256');
  const unused = await requestToken(issuer, 'arustio', 'RS256');
  assert.notEqual((await run(token, 'fs', 'mkdir', '/data/a')).code, 0);
  await succeed('', 'admin', 'grant', 'group:oidc:ml', '/data', 'write');
  await succeed(token, 'fs', 'mkdir', '/data/a');
  console.log('ok: a grant to its group gives access');

  http.close().closeAllConnections();
  await succeed(unused, 'fs', 'ls', '/data');
  console.log('ok: a new token is verified with cached keys while the issuer is down');

  server.kill();
  await once(server, 'exit');
  const audit = readFileSync(join(dir, 'data', 'audit.log'), 'utf8');
  assert.match(audit, /"user":"oidc:trainer".*"action":"mkdir".*"outcome":"ok"/);
  assert(!audit.includes(token.split('.')[2]));
  console.log('ok: the audit log has the user and not its token');
}

try {
  await check();
} finally {
  server?.kill('SIGKILL');
  http.close().closeAllConnections();
  rmSync(dir, { recursive: true, force: true, maxRetries: 5 });
}
