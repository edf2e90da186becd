package postrider;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.postgresql.ds.PGSimpleDataSource;

/** A proxy in front of DATABASE_URL whose existing connections can go silent while they stay open at both ends. */
final class SilentProxy implements AutoCloseable {
    final PGSimpleDataSource source = (PGSimpleDataSource) DatabaseUrl.dataSource(System.getenv("DATABASE_URL"));

    private final ServerSocket listener = new ServerSocket(0, 50, InetAddress.getLoopbackAddress());
    private final List<Socket> sockets = new CopyOnWriteArrayList<>();
    private volatile List<Socket> silent = List.of();

    SilentProxy() throws IOException {
        var host = source.getServerNames()[0];
        int port = source.getPortNumbers()[0];
        source.setServerNames(new String[] {listener.getInetAddress().getHostAddress()});
        source.setPortNumbers(new int[] {listener.getLocalPort()});
        Background.THREADS.execute(() -> {
            try {
                while (true) {
                    var client = listener.accept();
                    var server = new Socket(host, port);
                    sockets.addAll(List.of(client, server));
                    Background.THREADS.execute(() -> copy(client, server));
                    Background.THREADS.execute(() -> copy(server, client));
                }
            } catch (IOException closed) {
                // The test has ended.
            }
        });
    }

    void silence() {
        silent = List.copyOf(sockets);
    }

    @Override
    public void close() throws IOException {
        listener.close();
        for (var socket : sockets) {
            socket.close();
        }
    }

    private void copy(Socket from, Socket to) {
        var buffer = new byte[8192];
        try {
            for (int count = 0; count >= 0 && !silent.contains(from); count = from.getInputStream().read(buffer)) {
                to.getOutputStream().write(buffer, 0, count);
            }
            if (!silent.contains(from)) {
                to.close();
            }
        } catch (IOException closed) {
            // The other end stays open until the test ends.
        }
    }
}
