// A minimal ADO.NET provider on libpq, so that the tests reach PostgreSQL without a NuGet package.
// Like Npgsql 8, it:
//
// - sends typed parameters, refuses strings that have no UTF-8 form, and reports errors with their SQLSTATE;
// - ignores a command's Transaction, so that a statement after the end of a transaction commits by itself;
// - keeps a transaction's Connection set after its end, while IsolationLevel, Commit and Rollback throw;
// - takes the end of a transaction from the server's status, so that it also sees a COMMIT in plain SQL;
// - reuses one transaction object for each connection, and rolls back when that is disposed;
// - begins in READ COMMITTED unless told otherwise, and does not report that an aborted transaction's commit rolls back.

using System.Collections;
using System.Data;
using System.Data.Common;
using System.Diagnostics.CodeAnalysis;
using System.Globalization;
using System.Runtime.InteropServices;
using System.Text;

namespace Postrider.Tests;

sealed class LibpqDataSource : DbDataSource
{
    public override string ConnectionString =>
        Environment.GetEnvironmentVariable("DATABASE_URL") ?? throw new InvalidOperationException("Set DATABASE_URL.");
    protected override DbConnection CreateDbConnection() => new Connection { ConnectionString = ConnectionString };
}

sealed class Connection : DbConnection
{
    const string Library = "libpq.so.5";
    const int ByteaOid = 17, BigintOid = 20, IntegerOid = 23, TextOid = 25;
    static readonly UTF8Encoding Strict = new(false, throwOnInvalidBytes: true);
    nint handle;
    Transaction? transaction;

    public int Statements { get; private set; }
    public Action? BeforeCommit { get; set; }
    public bool InTransaction => handle != 0 && PQtransactionStatus(handle) != 0;

    public object? Execute(string sql, params object?[] values)
    {
        var encoded = values.Select(value => value switch
        {
            string text => (Type: TextOid, Bytes: Strict.GetBytes(text)),
            byte[] bytes => (Type: ByteaOid, Bytes: bytes),
            long number => (Type: BigintOid, Bytes: BitConverter.GetBytes(System.Net.IPAddress.HostToNetworkOrder(number))),
            DBNull => (Type: 0, Bytes: (byte[]?)null),
            _ => throw new NotSupportedException($"parameter {value}"),
        }).ToList();
        Statements++;
        var pins = encoded.ConvertAll(value => GCHandle.Alloc(value.Bytes, GCHandleType.Pinned));
        var result = PQexecParams(handle, Strict.GetBytes(sql + '\0'), values.Length,
            [.. encoded.Select(value => value.Type)], [.. pins.Select(pin => pin.AddrOfPinnedObject())],
            [.. encoded.Select(value => value.Bytes?.Length ?? 0)], [.. encoded.Select(_ => 1)], 0);
        pins.ForEach(pin => pin.Free());
        try
        {
            if (Marshal.PtrToStringUTF8(PQerrorMessage(handle)) is { Length: > 0 } error)
            {
                throw new ServerException(error, Marshal.PtrToStringUTF8(PQresultErrorField(result, 'C')));
            }
            if (PQntuples(result) == 0 || PQgetisnull(result, 0, 0) == 1) return DBNull.Value;
            var first = Marshal.PtrToStringUTF8(PQgetvalue(result, 0, 0))!;
            return PQftype(result, 0) == IntegerOid ? int.Parse(first, CultureInfo.InvariantCulture) : first;
        }
        finally
        {
            PQclear(result);
        }
    }

    [AllowNull] public override string ConnectionString { get; set; } = "";
    public override string Database => "";
    public override string DataSource => "";
    public override string ServerVersion => "";
    public override ConnectionState State => handle == 0 ? ConnectionState.Closed : ConnectionState.Open;
    public override void ChangeDatabase(string databaseName) => throw new NotSupportedException();
    public override void Open() => handle = PQconnectdb(Strict.GetBytes(ConnectionString + '\0'));
    public override void Close() => PQfinish(Interlocked.Exchange(ref handle, 0));
    protected override DbCommand CreateDbCommand() => new Command(this);

    protected override DbTransaction BeginDbTransaction(IsolationLevel isolationLevel)
    {
        if (InTransaction) throw new InvalidOperationException("A transaction is already in progress.");
        var level = isolationLevel == IsolationLevel.Unspecified ? IsolationLevel.ReadCommitted : isolationLevel;
        Execute("begin isolation level " + level switch
        {
            IsolationLevel.ReadCommitted => "read committed",
            IsolationLevel.Serializable => "serializable",
            _ => throw new NotSupportedException($"isolation level {level}"),
        });
        transaction ??= new Transaction(this);
        transaction.Begin(level);
        return transaction;
    }

    protected override void Dispose(bool disposing)
    {
        Close();
        base.Dispose(disposing);
    }

    [DllImport(Library)] static extern nint PQconnectdb(byte[] url);
    [DllImport(Library)] static extern void PQfinish(nint connection);
    [DllImport(Library)] static extern nint PQerrorMessage(nint connection);
    [DllImport(Library)] static extern int PQtransactionStatus(nint connection);
    [DllImport(Library)] static extern nint PQresultErrorField(nint result, int field);
    [DllImport(Library)] static extern int PQntuples(nint result);
    [DllImport(Library)] static extern int PQftype(nint result, int column);
    [DllImport(Library)] static extern int PQgetisnull(nint result, int row, int column);
    [DllImport(Library)] static extern nint PQgetvalue(nint result, int row, int column);
    [DllImport(Library)] static extern void PQclear(nint result);
    [DllImport(Library)]
    static extern nint PQexecParams(
        nint connection, byte[] sql, int count, int[] types, nint[] values, int[] lengths, int[] formats, int format);
}

sealed class ServerException(string message, string? sqlState) : DbException(message)
{
    public override string? SqlState => sqlState;
}

sealed class Transaction(Connection connection) : DbTransaction
{
    IsolationLevel level;
    bool disposed;

    public void Begin(IsolationLevel isolationLevel) => (level, disposed) = (isolationLevel, false);

    public override IsolationLevel IsolationLevel
    {
        get
        {
            _ = Running;
            return level;
        }
    }

    protected override DbConnection DbConnection => Undisposed;

    public override void Commit()
    {
        Running.BeforeCommit?.Invoke();
        connection.Execute("commit");
    }

    public override void Rollback() => Running.Execute("rollback");

    Connection Undisposed => disposed ? throw new ObjectDisposedException(nameof(Transaction)) : connection;
    Connection Running => Undisposed.InTransaction ? connection : throw new InvalidOperationException("Completed.");

    protected override void Dispose(bool disposing)
    {
        if (!disposed && connection.InTransaction) Rollback();
        disposed = true;
        base.Dispose(disposing);
    }
}

sealed class Command(Connection connection) : DbCommand
{
    [AllowNull] public override string CommandText { get; set; } = "";
    public override int CommandTimeout { get; set; }
    public override CommandType CommandType { get; set; }
    public override bool DesignTimeVisible { get; set; }
    public override UpdateRowSource UpdatedRowSource { get; set; }
    protected override DbConnection? DbConnection { get; set; }
    protected override DbTransaction? DbTransaction { get; set; }
    protected override DbParameterCollection DbParameterCollection { get; } = new ParameterList();
    protected override DbParameter CreateDbParameter() => new Parameter();
    protected override DbDataReader ExecuteDbDataReader(CommandBehavior behavior) => throw new NotSupportedException();
    public override void Cancel() => throw new NotSupportedException();
    public override void Prepare() => throw new NotSupportedException();

    public override object? ExecuteScalar() =>
        connection.Execute(CommandText, Parameters.Cast<Parameter>().Select(parameter => parameter.Value).ToArray());

    public override int ExecuteNonQuery()
    {
        ExecuteScalar();
        return -1;
    }
}

sealed class Parameter : DbParameter
{
    public override object? Value { get; set; }
    public override DbType DbType { get; set; }
    public override ParameterDirection Direction { get; set; }
    public override bool IsNullable { get; set; }
    [AllowNull] public override string ParameterName { get; set; } = "";
    [AllowNull] public override string SourceColumn { get; set; } = "";
    public override bool SourceColumnNullMapping { get; set; }
    public override int Size { get; set; }
    public override void ResetDbType() => throw new NotSupportedException();
}

sealed class ParameterList : DbParameterCollection
{
    readonly ArrayList items = [];
    public override int Count => items.Count;
    public override object SyncRoot => items;
    public override int Add(object value) => items.Add(value);
    public override void AddRange(Array values) => items.AddRange(values);
    public override void Clear() => items.Clear();
    public override bool Contains(object value) => items.Contains(value);
    public override void CopyTo(Array array, int index) => items.CopyTo(array, index);
    public override IEnumerator GetEnumerator() => items.GetEnumerator();
    public override int IndexOf(object value) => items.IndexOf(value);
    public override void Insert(int index, object value) => items.Insert(index, value);
    public override void Remove(object value) => items.Remove(value);
    public override void RemoveAt(int index) => items.RemoveAt(index);
    protected override DbParameter GetParameter(int index) => (DbParameter)items[index]!;
    protected override void SetParameter(int index, DbParameter value) => items[index] = value;
    public override bool Contains(string value) => throw new NotSupportedException();
    public override int IndexOf(string parameterName) => throw new NotSupportedException();
    public override void RemoveAt(string parameterName) => throw new NotSupportedException();
    protected override DbParameter GetParameter(string parameterName) => throw new NotSupportedException();
    protected override void SetParameter(string parameterName, DbParameter value) => throw new NotSupportedException();
}
