package io.palm;

import io.palm.Wire.Writer;
import java.io.BufferedInputStream;
import java.io.DataInputStream;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.Proxy;
import java.net.ProxySelector;
import java.net.Socket;
import java.net.URI;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.security.SecureRandom;
import java.util.Arrays;
import java.util.Base64;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.SSLSocketFactory;

/**
 * A minimal WebSocket client (RFC 6455) for a gateway's binary messages. One thread reads and another sends, which is
 * faster than the JDK's client, where each message passes through several threads.
 */
final class GatewaySocket implements AutoCloseable {
    /** The peer closed the connection with a status code and reason. */
    static final class Closed extends IOException {
        private static final long serialVersionUID = 1;
        final int code;

        Closed(int code, String reason) {
            super(reason);
            this.code = code;
        }
    }

    /** The server answered the handshake with this HTTP status instead of opening a WebSocket. */
    static final class Refused extends IOException {
        private static final long serialVersionUID = 1;
        final int status;

        Refused(int status) {
            super("HTTP " + status);
            this.status = status;
        }
    }

    private static final int CONNECT_MS = 5_000;
    /** Gateways send a ping every 20 s. */
    private static final int SILENCE_MS = 45_000;
    private static final int LONGEST_HEAD = 1 << 16;

    private static final int BINARY = 2;
    private static final int CLOSE = 8;
    private static final int PING = 9;
    private static final int PONG = 10;
    private static final int IS_LAST = 0x80;
    private static final int IS_MASKED = 0x80;
    private static final int LONGEST_HEADER = 14;

    private final SecureRandom random = new SecureRandom();
    private final Socket tcp;
    /** The TCP socket, or the TLS socket on top of it. */
    private final Socket socket;
    private final DataInputStream in;

    /** Connects to a URL as printed by {@code palm gateway}. Throws IllegalArgumentException if it is malformed. */
    GatewaySocket(String url, String token) throws IOException {
        URI at = URI.create(url.replaceFirst("^ws", "http").replaceFirst("/*$", "/stream"));
        if (at.getHost() == null) {
            throw new IllegalArgumentException("it names no host");
        }
        boolean isSecure = "https".equalsIgnoreCase(at.getScheme());
        int port = at.getPort() >= 0 ? at.getPort() : isSecure ? 443 : 80;
        ProxySelector proxies = ProxySelector.getDefault();
        tcp = new Socket(proxies == null ? Proxy.NO_PROXY : proxies.select(at).get(0));
        try {
            tcp.connect(new InetSocketAddress(at.getHost(), port), CONNECT_MS);
            tcp.setTcpNoDelay(true);
            tcp.setSoTimeout(SILENCE_MS);
            socket = isSecure ? secured(tcp, at.getHost(), port) : tcp;
            in = new DataInputStream(new BufferedInputStream(socket.getInputStream()));
            open(at, token);
        } catch (IOException | RuntimeException failed) {
            tcp.close();
            throw failed;
        }
    }

    private static Socket secured(Socket plain, String host, int port) throws IOException {
        SSLSocket secured = (SSLSocket) ((SSLSocketFactory) SSLSocketFactory.getDefault()).createSocket(plain, host, port, true);
        SSLParameters checks = secured.getSSLParameters();
        checks.setEndpointIdentificationAlgorithm("HTTPS");
        secured.setSSLParameters(checks);
        return secured;
    }

    private void open(URI at, String token) throws IOException {
        byte[] key = new byte[16];
        random.nextBytes(key);
        String asked = "GET " + at.getRawPath() + " HTTP/1.1\r\nHost: " + at.getRawAuthority()
            + "\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: "
            + Base64.getEncoder().encodeToString(key)
            + (token.isEmpty() ? "" : "\r\nAuthorization: Bearer " + token) + "\r\n\r\n";
        socket.getOutputStream().write(asked.getBytes(StandardCharsets.UTF_8));
        StringBuilder head = new StringBuilder();
        while (head.indexOf("\r\n\r\n", head.length() - 4) < 0) {
            head.append((char) in.readUnsignedByte());
            if (head.length() > LONGEST_HEAD) {
                throw new IOException("it does not speak HTTP");
            }
        }
        String[] answer = head.substring(0, head.indexOf("\r\n")).split(" ");
        if (answer.length < 2 || !answer[1].matches("\\d{3}")) {
            throw new IOException("it does not speak HTTP");
        } else if (!answer[1].equals("101")) {
            throw new Refused(Integer.parseInt(answer[1]));
        }
    }

    /**
     * Reads the next message. Throws {@link Closed} on a clean close, or another IOException if the connection is lost.
     */
    byte[] read() throws IOException {
        byte[] message = {};
        while (true) {
            int kind = in.readUnsignedByte();
            long length = in.readUnsignedByte();
            length = length == 126 ? in.readUnsignedShort() : length == 127 ? in.readLong() : length;
            if (length < 0 || length > Integer.MAX_VALUE - message.length) {
                throw new IOException("it sent a message of " + length + " bytes");
            }
            byte[] data = new byte[(int) length];
            in.readFully(data);
            switch (kind & 0xF) {
                case PING -> send(PONG, data, data.length);
                case PONG -> { }
                case CLOSE -> throw data.length < 2
                    ? new Closed(1005, "")
                    : new Closed(ByteBuffer.wrap(data).getShort(), new String(data, 2, data.length - 2, StandardCharsets.UTF_8));
                default -> {
                    int before = message.length;
                    if (before > 0) {
                        message = Arrays.copyOf(message, before + data.length);
                        System.arraycopy(data, 0, message, before, data.length);
                    } else {
                        message = data;
                    }
                    if ((kind & IS_LAST) != 0) {
                        return message;
                    }
                }
            }
        }
    }

    /** Sends a message. Blocks for as long as the peer is not reading. */
    void send(Writer message) throws IOException {
        send(BINARY, message.data(), message.size());
    }

    private synchronized void send(int kind, byte[] data, int size) throws IOException {
        ByteBuffer from = ByteBuffer.wrap(data, 0, size);
        ByteBuffer frame = ByteBuffer.allocate(LONGEST_HEADER + size).put((byte) (IS_LAST | kind));
        if (size < 126) {
            frame.put((byte) (IS_MASKED | size));
        } else if (size < 1 << 16) {
            frame.put((byte) (IS_MASKED | 126)).putShort((short) size);
        } else {
            frame.put((byte) (IS_MASKED | 127)).putLong(size);
        }
        int mask = random.nextInt();
        frame.putInt(mask);
        long twice = (long) mask << 32 | mask & 0xFFFFFFFFL;
        while (from.remaining() >= Long.BYTES) {
            frame.putLong(from.getLong() ^ twice);
        }
        for (int shift = 56; from.hasRemaining(); shift -= 8) {
            frame.put((byte) (from.get() ^ twice >>> shift));
        }
        socket.getOutputStream().write(frame.array(), 0, frame.position());
    }

    /** Closes the connection. Threads that are reading or sending get an IOException. */
    @Override
    public void close() {
        try {
            tcp.close(); // closing the TLS socket would wait for a blocked sender
        } catch (IOException gone) {
            // The socket is already closed.
        }
    }
}
