import type * as Api from '@opentelemetry/api';

/** The OpenTelemetry API, if the application has installed it. */
export const api = load();

function load(): typeof Api | undefined {
  try {
    return require('@opentelemetry/api');
  } catch {
    return undefined;
  }
}
