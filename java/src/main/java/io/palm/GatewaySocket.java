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

    private static final int CONNECT_TIMEOUT_MS = 5_000;
    /** Gateways send a ping every 20 s. */
    private static final int READ_TIMEOUT_MS = 45_000;
    /** Gateways send two messages a second once a connection has had a live stream. */
    private static final int LIVE_READ_TIMEOUT_MS = 4_000;
    private static final int MAX_RESPONSE_HEAD_BYTES = 1 << 16;

    private static final int BINARY = 2;
    private static final int CLOSE = 8;
    private static final int PING = 9;
    private static final int PONG = 10;
    private static final int IS_LAST = 0x80;
    private static final int IS_MASKED = 0x80;
    private static final int MAX_FRAME_HEADER_BYTES = 14;

    private final SecureRandom random = new SecureRandom();
    private final Socket tcp;
    /** The TCP socket, or the TLS socket on top of it. */
    private final Socket socket;
    private final DataInputStream in;

    /** Connects to a URL as printed by {@code palm gateway}. Throws IllegalArgumentException if it is malformed. */
    GatewaySocket(String url, String token) throws IOException {
        URI uri = URI.create(url.replaceFirst("^ws", "http").replaceFirst("/*$", "/stream"));
        if (uri.getHost() == null) {
            throw new IllegalArgumentException("the URL has no host");
        }
        boolean isSecure = "https".equalsIgnoreCase(uri.getScheme());
        int port = uri.getPort() >= 0 ? uri.getPort() : isSecure ? 443 : 80;
        ProxySelector proxies = ProxySelector.getDefault();
        tcp = new Socket(proxies == null ? Proxy.NO_PROXY : proxies.select(uri).get(0));
        try {
            tcp.connect(new InetSocketAddress(uri.getHost(), port), CONNECT_TIMEOUT_MS);
            tcp.setTcpNoDelay(true);
            tcp.setSoTimeout(READ_TIMEOUT_MS);
            socket = isSecure ? startTls(tcp, uri.getHost(), port) : tcp;
            in = new DataInputStream(new BufferedInputStream(socket.getInputStream()));
            open(uri, token);
        } catch (IOException | RuntimeException failed) {
            tcp.close();
            throw failed;
        }
    }

    private static Socket startTls(Socket plain, String host, int port) throws IOException {
        SSLSocket secured = (SSLSocket) ((SSLSocketFactory) SSLSocketFactory.getDefault()).createSocket(plain, host, port, true);
        SSLParameters checks = secured.getSSLParameters();
        checks.setEndpointIdentificationAlgorithm("HTTPS");
        secured.setSSLParameters(checks);
        return secured;
    }

    private void open(URI uri, String token) throws IOException {
        byte[] key = new byte[16];
        random.nextBytes(key);
        String request = "GET " + uri.getRawPath() + " HTTP/1.1\r\nHost: " + uri.getRawAuthority()
            + "\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: "
            + Base64.getEncoder().encodeToString(key)
            + (token.isEmpty() ? "" : "\r\nAuthorization: Bearer " + token) + "\r\n\r\n";
        socket.getOutputStream().write(request.getBytes(StandardCharsets.UTF_8));
        StringBuilder head = new StringBuilder();
        while (head.indexOf("\r\n\r\n", head.length() - 4) < 0) {
            head.append((char) in.readUnsignedByte());
            if (head.length() > MAX_RESPONSE_HEAD_BYTES) {
                throw new IOException("the response is not HTTP");
            }
        }
        String[] statusLine = head.substring(0, head.indexOf("\r\n")).split(" ");
        if (statusLine.length < 2 || !statusLine[1].matches("\\d{3}")) {
            throw new IOException("the response is not HTTP");
        } else if (!statusLine[1].equals("101")) {
            throw new Refused(Integer.parseInt(statusLine[1]));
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
                throw new IOException("the gateway sent an oversized message of " + length + " bytes");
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

    /** Makes {@link #read} give up sooner on a silent gateway during a live stream, which has no other timeout. */
    void setHasLiveStream(boolean hasLiveStream) throws IOException {
        socket.setSoTimeout(hasLiveStream ? LIVE_READ_TIMEOUT_MS : READ_TIMEOUT_MS);
    }

    /** Sends a message. Blocks for as long as the peer is not reading. */
    void send(Writer message) throws IOException {
        send(BINARY, message.data(), message.size());
    }

    private synchronized void send(int kind, byte[] data, int size) throws IOException {
        ByteBuffer from = ByteBuffer.wrap(data, 0, size);
        ByteBuffer frame = ByteBuffer.allocate(MAX_FRAME_HEADER_BYTES + size).put((byte) (IS_LAST | kind));
        if (size < 126) {
            frame.put((byte) (IS_MASKED | size));
        } else if (size < 1 << 16) {
            frame.put((byte) (IS_MASKED | 126)).putShort((short) size);
        } else {
            frame.put((byte) (IS_MASKED | 127)).putLong(size);
        }
        int mask = random.nextInt();
        frame.putInt(mask);
        long doubleMask = (long) mask << 32 | mask & 0xFFFFFFFFL;
        while (from.remaining() >= Long.BYTES) {
            frame.putLong(from.getLong() ^ doubleMask);
        }
        for (int shift = 56; from.hasRemaining(); shift -= 8) {
            frame.put((byte) (from.get() ^ doubleMask >>> shift));
        }
        socket.getOutputStream().write(frame.array(), 0, frame.position());
    }

    /** Closes the connection. Threads that are reading or sending get an IOException. */
    @Override
    public void close() {
        try {
            tcp.close(); // closing the TLS socket would wait for a blocked sender
        } catch (IOException ignored) {
            // The socket is already closed.
        }
    }
}
