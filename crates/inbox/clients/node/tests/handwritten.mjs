// An application's own adapter, which knows nothing about the proof of a commit.

/** @type {(pool: { connect(): Promise<import('pg').PoolClient> }) => import('postrider').Database<any>} */
export const handwritten = (pool) => async (work) => {
  const client = await pool.connect();
  try {
    await client.query('begin');
    await work(client, client);
    await client.query('commit');
  } catch (error) {
    await client.query('rollback');
    throw error;
  } finally {
    client.release();
  }
};
